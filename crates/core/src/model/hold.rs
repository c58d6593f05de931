//! The record that the brake leaves at a destination. Until an operator decides, no process applies the pipeline's
//! changes there.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Says why the changes of a pipeline are held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// When the brake tripped.
    pub since: Timestamp,
    /// What has tripped it.
    pub damage: Damage,
    /// The last moment before the damage began, if the change stream has shown that.
    pub before: Option<Timestamp>,
    /// Set if the change stream cannot continue this generation of the replica, so that it needs a resync.
    pub gap_in: Option<u64>,
    /// Set once an operator has accepted the changes. The hold ends when the replica has caught up.
    pub accepted: Option<Acceptance>,
}

/// What trips the brake. No text has a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Damage {
    /// Many items without expiry were deleted. For a large class, the numbers are estimates.
    Deletions {
        /// Their class or table; empty if the keys have none.
        class: String,
        /// How many were deleted when the brake tripped.
        deleted: u64,
        /// How many there were.
        of: u64,
    },
    /// The source is no longer what the replica was made from. The text follows "the source".
    Source(String),
    /// A promotion has begun to set the replica back to [`Hold::before`].
    Rewind,
}

/// What an operator has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Acceptance {
    /// The changes, as long as the source is still the same cluster.
    Changes,
    /// Whatever the source holds.
    Replacement,
}

impl Hold {
    /// Creates a hold for damage of which the replica has nothing, and whose time is unknown.
    pub fn new(damage: Damage, since: Timestamp) -> Self {
        Self {
            since,
            damage,
            before: None,
            gap_in: None,
            accepted: None,
        }
    }

    /// Returns the option of `promote` that chooses the state before the damage.
    pub fn way_back(&self) -> String {
        self.before.map_or_else(
            || "--source-lost".to_owned(),
            |before| format!("--at {before}"),
        )
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deletions { class, deleted, of } => {
                let class = if class.is_empty() {
                    String::new()
                } else {
                    format!(" in {class}")
                };
                write!(
                    f,
                    "the source has lost at least {deleted} of {of} items{class}"
                )
            }
            Self::Source(what) => write!(f, "the source {what}"),
            Self::Rewind => f.write_str("`promote --at` has not finished setting the replica back"),
        }
    }
}

/// Writes what is held, and the two choices.
impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (since, damage, back) = (self.since, &self.damage, self.way_back());
        // Without the stream, driftless has only seen that the sides differ.
        let doubt = if self.before.is_none() {
            " (unless someone has changed the replica)"
        } else {
            ""
        };
        write!(
            f,
            "the brake holds all changes since {since:.0}, because {damage}{doubt}; "
        )?;
        write!(
            f,
            "to fail over to the state before that, run `driftless promote {back}`. "
        )?;
        write!(f, "Only if the source is right, run `driftless resume`")
    }
}
