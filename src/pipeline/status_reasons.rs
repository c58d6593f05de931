//! The one place where a [`StatusReason`] becomes a sentence, so that `status`, the page and the log agree.

use driftless_core::model::DetectedDamage;
use driftless_core::yaml::yaml_writer::printable;
use std::fmt;

use driftless_engine::status_reason::{LostItemCount, StatusReason};
use jiff::Timestamp;
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

/// Why a pipeline is in its state, the most important reason first. In JSON, `reasons` has the values, and `reason`
/// their sentences.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct StatusReasons {
    reasons: Vec<StatusReason>,
}

impl std::ops::Deref for StatusReasons {
    type Target = [StatusReason];

    fn deref(&self) -> &[StatusReason] {
        &self.reasons
    }
}

impl FromIterator<StatusReason> for StatusReasons {
    fn from_iter<I: IntoIterator<Item = StatusReason>>(reasons: I) -> Self {
        Self {
            reasons: reasons.into_iter().collect(),
        }
    }
}

impl Extend<StatusReason> for StatusReasons {
    fn extend<I: IntoIterator<Item = StatusReason>>(&mut self, more: I) {
        self.reasons.extend(more);
    }
}

impl Serialize for StatusReasons {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("Reasons", 2)?;
        fields.serialize_field("reason", &self.to_string())?;
        fields.serialize_field("reasons", &self.reasons)?;
        fields.end()
    }
}

/// `{:#}` leaves out what the verdict says: the cause of a hold, and the remedies.
impl fmt::Display for StatusReasons {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The safest remedy comes first.
        let mut all = Vec::from_iter(self.iter());
        all.sort_by_key(|reason| !matches!(reason, StatusReason::Undoable(..)));
        let sentence = if f.alternate() { fact } else { sentence };
        f.write_str(&all.into_iter().map(sentence).collect::<Vec<_>>().join("; "))
    }
}

fn lost_items(
    LostItemCount {
        class,
        lost,
        of,
        names,
    }: &LostItemCount,
) -> String {
    let more = if *lost > names.len() { ", …" } else { "" };
    format!(
        "{lost} of {of} {} ({}{more})",
        class.replace('_', " "),
        names.join(", ")
    )
}

/// Returns the command that brings back what a cluster has lost since `before`. `selector` chooses that cluster.
pub(crate) fn undo_command(before: Timestamp, selector: &str) -> String {
    format!("driftless show --changed --at {before} --with-secrets{selector} | tctl create -f")
}

/// Returns the sentence of `reason` for a reader who has the verdict.
fn fact(reason: &StatusReason) -> String {
    match reason {
        // The verdict lacks the doubt of a hold that only a comparison has found.
        StatusReason::Held(hold) if hold.before.is_none() => format!("{hold:#}"),
        StatusReason::Held(hold) => format!("the brake holds all changes since {:.0}", hold.since),
        StatusReason::Tampered(alarm) => alarm.to_string(),
        StatusReason::Undoable(_, losses) => {
            let all: Vec<_> = losses.iter().map(lost_items).collect();
            format!("the cluster has lost {}", all.join(", and "))
        }
        other => sentence(other),
    }
}

/// The name of a table may have any character.
fn sentence(reason: &StatusReason) -> String {
    printable(&raw_sentence(reason))
}

fn raw_sentence(reason: &StatusReason) -> String {
    match reason {
        StatusReason::Gap(text)
        | StatusReason::Failed(text)
        | StatusReason::Refused(text)
        | StatusReason::Problem(text)
        | StatusReason::Waiting(text)
        | StatusReason::Differs(text) => text.clone(),
        StatusReason::StaleTables(names) => {
            format!("the resync of {} is not finished", names.join(", "))
        }
        StatusReason::StoppedTables(names, error) => {
            format!("stopped {}: {error}", names.join(", "))
        }
        StatusReason::Held(hold) => hold.to_string(),
        StatusReason::Tampered(alarm) => {
            format!("{alarm}; find out who changed the log, then run `driftless resume`")
        }
        StatusReason::Undoable(before, _) => format!(
            "{}; to bring them back, run `{}`, and then `driftless resume`",
            fact(reason),
            undo_command(*before, "")
        ),
        StatusReason::Undone => "the cluster has all of them again".into(),
        StatusReason::HeldDamage(damages) => {
            format!(
                "in the held changes, {}",
                DetectedDamage::describe(&Vec::from_iter(damages))
            )
        }
        StatusReason::HeldUnread(error) => format!("more damage may wait: {error}"),
        StatusReason::Unwritten(1) => "1 change was received and is not in the replica yet".into(),
        StatusReason::Preparing => "preparing the source".into(),
        StatusReason::Copying => "copying all rows".into(),
        StatusReason::Comparing => "comparing the source with the data in the destination".into(),
        StatusReason::Resyncing => "comparing both sides and correcting the replica".into(),
        StatusReason::OwnedBy(owner) => format!("owned by a process on {owner}"),
        StatusReason::Locked(remedy) => {
            format!("another process of this machine runs a pipeline of this name; {remedy}")
        }
        StatusReason::Yielding => {
            "paused while a command of this machine works on the cluster".into()
        }
        StatusReason::Assigned => {
            "the consumer group has assigned this partition to this process".into()
        }
        StatusReason::AssignedElsewhere => "another process applies this partition".into(),
        StatusReason::SourceSilent(seconds) => {
            format!("the source has not answered for {seconds} s")
        }
        StatusReason::Drained => "everything that was received is in the replica".into(),
        StatusReason::Draining => "what was received is still being written to the replica".into(),
        StatusReason::DestinationStalled(seconds) => {
            format!("the destination has confirmed nothing for {seconds} s")
        }
        StatusReason::TopicBehind(seconds) => {
            format!("the topic is {seconds} s behind its source; check the pipeline that fills it")
        }
        StatusReason::Unwritten(changes) => {
            format!("{changes} changes were received and are not in the replica yet")
        }
        StatusReason::Unsettled => {
            "the replica is not complete until it has the newest change of the source".into()
        }
        StatusReason::Unconfirmed => "waiting for the source to report its newest position".into(),
        StatusReason::Unread => "the source has changes that have not arrived yet".into(),
        StatusReason::QuietStretch => {
            "reading through a quiet stretch of the stream, which may have changes behind it".into()
        }
        StatusReason::UnknownPartitions(count) => {
            format!("the lag is an estimate that leaves out {count} partitions")
        }
        StatusReason::NothingCopied => "nothing was copied yet".into(),
        StatusReason::CopiedOnce => "copied once; no process follows the source".into(),
        StatusReason::Incomplete => "the replica is not complete".into(),
        StatusReason::NeverCompleted => "none has completed the replica".into(),
        StatusReason::NoProcess => "no process of this machine runs the pipeline".into(),
        StatusReason::Unresponsive => {
            "the process that runs the pipeline does not answer; restart it".into()
        }
        StatusReason::RunElsewhere(owner) => format!("run by another process, on {owner}"),
        StatusReason::Ended(error) => format!("the last process ended with: {error}"),
        StatusReason::SourceFailed(error) => format!("the source did not answer: {error}"),
        StatusReason::Promoted(at) => {
            format!(
                "the primary was promoted or restored at {at:.0}, and nothing is copied to the other side"
            )
        }
    }
}
