//! Why a pipeline is in its state. A program decides by these values, and never by the sentences made from them.

use driftless_core::append_only_policy::TamperAlarm;
use driftless_core::model::{BrakeHold, DetectedDamage};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// One fact that explains the state of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "detail", rename_all = "snake_case")]
pub enum StatusReason {
    /// The source is being pinned.
    Preparing,
    /// All rows are being copied.
    Copying,
    /// The first copy compares the source with rows that the destination already had.
    Comparing,
    /// A resync is running.
    Resyncing,
    /// These tables lack changes until their resync; the others do not.
    StaleTables(Vec<String>),
    /// These tables get no changes until an operator has dealt with this error; the others do.
    StoppedTables(Vec<String>, String),
    /// The brake holds the changes.
    Held(Box<BrakeHold>),
    /// The replica has refused to change or remove audit events.
    Tampered(TamperAlarm),
    /// The application lives, and could get back what it has lost since this time.
    Undoable(Timestamp, Vec<LostItemCount>),
    /// The application has got back what it had lost.
    Undone,
    /// The held changes would do this damage to the replica.
    HeldDamage(Vec<DetectedDamage>),
    /// More damage may wait than is named, because of this error.
    HeldUnread(String),
    /// Changes are lost; holds the cause.
    Gap(String),
    /// The last attempt ended with this error.
    Failed(String),
    /// The destination refuses commits with this error.
    Refused(String),
    /// An operator must solve this problem of the source.
    Problem(String),
    /// This request has taken over ten seconds.
    Waiting(String),
    /// The last `verify` found this difference.
    Differs(String),
    /// This owner has claimed the pipeline.
    OwnedBy(String),
    /// Another process has locked the local state; holds the remedy.
    Locked(String),
    /// A command of this machine works on the cluster, and the pipeline goes on after it.
    Yielding,
    /// The consumer group has just given the partition to this process.
    Assigned,
    /// The consumer group has given the partition to another process. That is normal.
    AssignedElsewhere,
    /// The source has not answered for this many seconds.
    SourceSilent(u64),
    /// The destination has every change that the silent source has sent.
    Drained,
    /// The destination lacks changes that the silent source has sent.
    Draining,
    /// The destination has confirmed no request for this many seconds.
    DestinationStalled(u64),
    /// The topic is this many seconds behind its own source.
    TopicBehind(u64),
    /// This many received changes are not in the destination yet.
    Unwritten(u64),
    /// All rows are copied, but not yet the changes since.
    Unsettled,
    /// The source has not reported its head since the last restart.
    Unconfirmed,
    /// The source has changes that were not received yet.
    Unread,
    /// The source's reader is in a quiet stretch of its stream, which may have changes behind it.
    QuietStretch,
    /// The destination has no record of the pipeline.
    NothingCopied,
    /// The lag of this number of partitions is unknown.
    UnknownPartitions(usize),
    /// `clone` has made the copy.
    CopiedOnce,
    /// The first copy or a resync was interrupted.
    Incomplete,
    /// No process answers on this machine.
    NoProcess,
    /// No process of this machine has copied all objects. One on another machine may have.
    NeverCompleted,
    /// A process listens on this machine, but does not answer.
    Unresponsive,
    /// This owner runs the pipeline on another machine.
    RunElsewhere(String),
    /// The last process ended with this error.
    Ended(String),
    /// A request for the head ended with this error.
    SourceFailed(String),
    /// The destination was promoted at this time.
    Promoted(jiff::Timestamp),
}

/// The counted items that one class has lost. The numbers are exact.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostItemCount {
    /// Their class.
    pub class: String,
    /// How many are lost.
    pub lost: usize,
    /// How many there were.
    pub of: usize,
    /// The names of the first ones, without secrets.
    pub names: Vec<String>,
}
