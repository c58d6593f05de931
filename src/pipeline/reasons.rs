//! The one place where a [`Reason`] becomes a sentence, so that `status`, the page and the log agree.

use std::fmt;

use driftless_engine::reason::{LostItems, Reason};
use jiff::Timestamp;
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

/// Why a pipeline is in its state, the most important reason first. In JSON, `reasons` has the values, and `reason`
/// their sentences.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Reasons {
    reasons: Vec<Reason>,
}

impl std::ops::Deref for Reasons {
    type Target = [Reason];

    fn deref(&self) -> &[Reason] {
        &self.reasons
    }
}

impl FromIterator<Reason> for Reasons {
    fn from_iter<I: IntoIterator<Item = Reason>>(reasons: I) -> Self {
        Self {
            reasons: reasons.into_iter().collect(),
        }
    }
}

impl Extend<Reason> for Reasons {
    fn extend<I: IntoIterator<Item = Reason>>(&mut self, more: I) {
        self.reasons.extend(more);
    }
}

impl Serialize for Reasons {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("Reasons", 2)?;
        fields.serialize_field("reason", &self.to_string())?;
        fields.serialize_field("reasons", &self.reasons)?;
        fields.end()
    }
}

/// `{:#}` leaves out what the verdict says: the cause of a hold, and the remedies.
impl fmt::Display for Reasons {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The safest remedy comes first.
        let mut all = Vec::from_iter(self.iter());
        all.sort_by_key(|reason| !matches!(reason, Reason::Undoable(..)));
        let sentence = if f.alternate() { fact } else { sentence };
        f.write_str(&all.into_iter().map(sentence).collect::<Vec<_>>().join("; "))
    }
}

fn lost_items(
    LostItems {
        class,
        lost,
        of,
        names,
    }: &LostItems,
) -> String {
    let more = if *lost > names.len() { ", …" } else { "" };
    format!(
        "{lost} of {of} {} ({}{more})",
        class.replace('_', " "),
        names.join(", ")
    )
}

/// Returns the command that brings back what a cluster has lost since `before`.
pub(crate) fn undo_command(before: Timestamp) -> String {
    format!("driftless show --changed --at {before} --with-secrets | tctl create -f")
}

/// Returns the sentence of `reason` for a reader who has the verdict.
fn fact(reason: &Reason) -> String {
    match reason {
        // The verdict lacks the doubt of a hold that only a comparison has found.
        Reason::Held(hold) if hold.before.is_none() => format!("{hold:#}"),
        Reason::Held(hold) => format!("the brake holds all changes since {:.0}", hold.since),
        Reason::Tampered(alarm) => alarm.to_string(),
        Reason::Undoable(_, losses) => {
            let all: Vec<_> = losses.iter().map(lost_items).collect();
            format!("the cluster has lost {}", all.join(", and "))
        }
        other => sentence(other),
    }
}

fn sentence(reason: &Reason) -> String {
    match reason {
        Reason::Gap(text)
        | Reason::Failed(text)
        | Reason::Refused(text)
        | Reason::Problem(text)
        | Reason::Waiting(text)
        | Reason::Differs(text) => text.clone(),
        Reason::StaleTables(names) => format!("the resync of {} is not finished", names.join(", ")),
        Reason::StoppedTables(names, error) => format!("stopped {}: {error}", names.join(", ")),
        Reason::Held(hold) => hold.to_string(),
        Reason::Tampered(alarm) => {
            format!("{alarm}; find out who changed the log, then run `driftless resume`")
        }
        Reason::Undoable(before, _) => format!(
            "{}; to bring them back, run `{}`, and then `driftless resume`",
            fact(reason),
            undo_command(*before)
        ),
        Reason::Undone => "the cluster has all of them again".into(),
        Reason::HeldDamage(damages) => {
            let all: Vec<_> = damages.iter().map(ToString::to_string).collect();
            format!("in the changes that wait, {}", all.join(", and "))
        }
        Reason::HeldUnread(error) => format!("more damage may wait: {error}"),
        Reason::Unwritten(1) => "1 change was received and is not in the replica yet".into(),
        Reason::Preparing => "preparing the source".into(),
        Reason::Copying => "copying all rows".into(),
        Reason::Comparing => "comparing the source with the data in the destination".into(),
        Reason::Resyncing => "comparing both sides and correcting the replica".into(),
        Reason::OwnedBy(owner) => format!("owned by a process on {owner}"),
        Reason::Locked(remedy) => {
            format!("another process of this machine runs a pipeline of this name; {remedy}")
        }
        Reason::Yielding => "paused while a command of this machine works on the cluster".into(),
        Reason::Assigned => "the consumer group has assigned this partition to this process".into(),
        Reason::AssignedElsewhere => "another process applies this partition".into(),
        Reason::SourceSilent(seconds) => format!("the source has not answered for {seconds} s"),
        Reason::Drained => "everything that was received is in the replica".into(),
        Reason::Draining => "what was received is still being written to the replica".into(),
        Reason::DestinationStalled(seconds) => {
            format!("the destination has confirmed nothing for {seconds} s")
        }
        Reason::TopicBehind(seconds) => {
            format!("the topic is {seconds} s behind its source; check the pipeline that fills it")
        }
        Reason::Unwritten(changes) => {
            format!("{changes} changes were received and are not in the replica yet")
        }
        Reason::Unsettled => {
            "the replica is not complete until it has the newest change of the source".into()
        }
        Reason::Unconfirmed => "waiting for the source to report its newest position".into(),
        Reason::Unread => "the source has changes that have not arrived yet".into(),
        Reason::QuietStretch => {
            "reading through a quiet stretch of the stream, which may have changes behind it".into()
        }
        Reason::UnknownPartitions(count) => {
            format!("the lag is an estimate that leaves out {count} partitions")
        }
        Reason::NothingCopied => "nothing was copied yet".into(),
        Reason::CopiedOnce => "copied once; no process follows the source".into(),
        Reason::Incomplete => "the replica is not complete".into(),
        Reason::NeverCompleted => "none has completed the replica".into(),
        Reason::NoProcess => "no process of this machine runs the pipeline".into(),
        Reason::Unresponsive => {
            "the process that runs the pipeline does not answer; restart it".into()
        }
        Reason::RunElsewhere(owner) => format!("run by another process, on {owner}"),
        Reason::Ended(error) => format!("the last process ended with: {error}"),
        Reason::SourceFailed(error) => format!("the source did not answer: {error}"),
        Reason::Promoted(at) => {
            format!(
                "the primary was promoted or restored at {at:.0}, and nothing is copied to the other side"
            )
        }
    }
}
