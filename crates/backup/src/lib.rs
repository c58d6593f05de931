//! Backups: the journal, shipped to a bucket as write-once objects that their writer cannot read.
//!
//! ```text
//! log/000000000042.jsonl.zst.age                                     an entry: changes and files
//! snapshots/000000000040-20260401T060008Z-5f3a9c01/000000.jsonl.zst.age    a part of a snapshot
//! members/audit/, members/recordings/                                the rest of the cluster: `audit_events`, `objects`
//! branch-0c1f77aa/, named by branches/0c1f77aa                       the backup of a copy of the cluster
//! horizons/000000000040-20260401T070000Z                             where `prune` has cut
//! ```
//!
//! The *entries* form one chain: each names the hash of the one before, and a writer gets a number only by creating its
//! object. The entries that come from one journal, without a gap, are a *series*. Series of several writers may
//! interleave. A snapshot and the later entries of its series restore every moment that they cover.
//!
//! A writer keeps no state of its own: the manifest of its last entry says where it continues. A reader turns a series
//! into a temporary journal, so everything that reads a journal also reads a backup.
//!
//! Start at `format` and `encryption`. `shipper` writes; `download_plan` and `download` read; `inspect` lists and verifies.
//!
//! Of driftless, this crate uses `driftless-core`, `driftless-journal`, `driftless-lifecycle` and `driftless-objects`.
#![warn(unreachable_pub)]

mod audit_events;
mod download;
mod download_plan;
mod encryption;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod inspect;
mod json_lines;
mod objects;
mod prune;
mod repository;
mod shipper;
mod uploader;

pub use audit_events::{AuditBackupReader, AuditEventShipper};
pub use download::{DownloadedJournal, RestoreWindowTolerance};
pub use download_plan::RestoreWindow;
pub use encryption::BackupKeyring;
pub use format::{
    BackedUpBrakeState, BackedUpFile, BackupContentKind, BackupEntryManifest, BackupOriginPipeline,
    CompleteBackupSnapshot, LastDurableChange,
};
pub use inspect::{BackupVerifyReport, ListedBackupSnapshot};
pub use objects::ObjectBackupShipper;
pub use prune::BackupPruneReport;
pub use repository::BackupRepository;
pub use shipper::{BackedUpPeriod, JournalShipper, ShippingRoundInput};
pub use uploader::{BackupUploader, ProductionSourceEvidence};
