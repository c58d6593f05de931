//! Chooses the copy and the time from which a cluster is recovered.
//!
//! ```text
//! RecoveryEvidence ──choose──▶ Chosen, a refusal with its advice, or a Question
//! ```
//!
//! The program answers each [`Question`], and calls [`choose`] again. So it asks a dead site or a slow bucket only if
//! the answer matters.

mod choose;
mod damage;
mod evidence;
mod newer_copy;
mod refusal;

pub use self::choose::{
    Chosen, NotChosen, RecoveryOverrides, RecoveryRisk, RecoveryTarget, Wanted, choose,
};
pub use self::damage::{RECORDED_DAMAGES, merge_holds, unaccepted_damage};
pub use self::evidence::{
    BackupAccess, BackupEvidence, Coverage, JournalEvidence, LaterTimeline, MachineMemory, Moment,
    MomentProof, Question, RecoveryCopy, RecoveryEvidence, ReplicaEvidence, Succession, Successor,
    Witness,
};
pub use self::refusal::{RecoveryAdvice, RecoveryObstacle, RecoveryRefusal};
