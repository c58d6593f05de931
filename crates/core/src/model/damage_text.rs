//! Names the damage of a hold by its event: a wipe, a replacement, a rollback, or what was deleted. Pure.
//!
//! [`DetectedDamage::Source`] is stored as a text, and consent compares these texts. So they stay as they are, and this
//! module recognises them.

use std::fmt;

use super::DetectedDamage;
use crate::yaml::yaml_writer::printable;

/// LIMIT: how many losses one sentence lists.
const LISTED: usize = 3;

impl DetectedDamage {
    /// Returns one clause for all of `damages`, such as "the source was wiped".
    pub fn describe(damages: &[&DetectedDamage]) -> String {
        let losses = Vec::from_iter(damages.iter().filter_map(|damage| match damage {
            DetectedDamage::Source(loss) => Some(loss.as_str()),
            _ => None,
        }));
        let has = |words: &str| losses.iter().any(|loss| loss.contains(words));
        let authorities = Vec::from_iter(losses.iter().filter_map(|loss| authority(loss)));

        if let Some(rollback) = damages
            .iter()
            .find(|one| matches!(one, DetectedDamage::RolledBack(_)))
        {
            return rollback.to_string();
        }
        if has("another cluster") {
            return "the source was replaced by another cluster".to_owned();
        }
        let is_empty =
            has("holds nothing") || has("is empty") || has("no longer holds the cluster");
        if is_empty || has("lost the cluster's name") && !authorities.is_empty() {
            return "the source was wiped".to_owned();
        }

        let mut clauses = Vec::new();
        if authorities.len() > 1 {
            clauses.push(format!(
                "the source has lost the keys of {} certificate authorities",
                authorities.len()
            ));
        }
        let is_merged = |damage: &&&DetectedDamage| {
            authorities.len() > 1
                && matches!(damage, DetectedDamage::Source(loss) if authority(loss).is_some())
        };
        clauses.extend(
            damages
                .iter()
                .filter(|one| !is_merged(one))
                .map(ToString::to_string),
        );
        if clauses.len() > LISTED {
            let more = clauses.split_off(LISTED - 1).len();
            clauses.push(format!("{more} other kinds of items were deleted"));
        }
        clauses.join(", and ")
    }
}

fn authority(loss: &str) -> Option<&str> {
    loss.strip_prefix("has lost the keys of its ")?
        .strip_suffix(" authority")
}

impl fmt::Display for DetectedDamage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deletions { class, deleted, of } => {
                // The brake trips at its threshold, and more may follow.
                let at_least = if deleted < of { "at least " } else { "" };
                let what = match class.as_str() {
                    "" => "items".to_owned(),
                    plural if plural.ends_with('s') && !plural.contains(['.', '/']) => {
                        plural.replace('_', " ")
                    }
                    other => format!("items in {}", printable(other)),
                };
                write!(f, "{at_least}{deleted} of {of} {what} were deleted")
            }
            Self::Source(what) => write!(f, "the source {what}"),
            Self::RolledBack(sign) => write!(f, "the source was rolled back: {sign}"),
            Self::LostPromotion => {
                f.write_str("the source was rolled back: it has lost the record of its promotion")
            }
            Self::Rewind => f.write_str("`promote --at` has not finished rewinding the replica"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_table_cannot_control_a_terminal() {
        let damage = DetectedDamage::Deletions {
            class: "public.a\u{1b}[2J\nProtected".to_owned(),
            deleted: 45,
            of: 45,
        };
        assert_eq!(
            DetectedDamage::describe(&[&damage]),
            r"45 of 45 items in public.a\u001b[2J\u000aProtected were deleted"
        );
    }

    #[test]
    fn a_hold_is_named_by_its_event() {
        let source = |loss: &str| DetectedDamage::Source(loss.to_owned());
        let deletions = |class: &str, deleted| DetectedDamage::Deletions {
            class: class.to_owned(),
            deleted,
            of: 45,
        };
        let keys = ["host", "user"]
            .map(|kind| source(&format!("has lost the keys of its {kind} authority")));
        let name = source("has lost the cluster's name");
        let roles = deletions("roles", 45);
        let tables =
            ["public.a", "public.b", "public.c", "public.d"].map(|table| deletions(table, 10));

        for (damages, expected) in [
            (
                vec![&keys[0], &keys[1], &name, &roles],
                "the source was wiped",
            ),
            (
                vec![&keys[0], &source("has become another cluster"), &roles],
                "the source was replaced by another cluster",
            ),
            (
                vec![&DetectedDamage::RolledBack("why".into()), &roles],
                "the source was rolled back: why",
            ),
            (vec![&roles], "45 of 45 roles were deleted"),
            (vec![&name], "the source has lost the cluster's name"),
            (
                vec![&keys[0], &keys[1]],
                "the source has lost the keys of 2 certificate authorities",
            ),
            (
                tables.iter().collect(),
                "at least 10 of 45 items in public.a were deleted, and at least 10 of 45 items in public.b were deleted, \
                 and 2 other kinds of items were deleted",
            ),
        ] {
            assert_eq!(DetectedDamage::describe(&damages), expected);
        }
    }
}
