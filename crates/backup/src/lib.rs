//! Backups: the journal, shipped to a bucket as write-once objects that their writer cannot read.
//!
//! ```text
//! log/000000000042.jsonl.zst.age                                     an entry: changes and files
//! snapshots/000000000040-20260401T060008Z-5f3a9c01/000000.jsonl.zst.age    a part of a snapshot
//! members/audit/, members/recordings/                                the rest of the cluster: `audit_event_backup`, `object_backup`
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
//! Start at `manifest_format` and `age_encryption`. `journal_shipper` writes; `download_plan` and `backup_download`
//! read; `backup_inspection` lists and verifies.
//!
//! Of driftless, this crate uses `driftless-core`, `driftless-journal`, `driftless-lifecycle` and `driftless-objects`.
#![warn(unreachable_pub)]

mod age_encryption;
mod audit_event_backup;
mod backup_download;
mod backup_inspection;
mod backup_pruning;
mod backup_repository;
mod backup_uploader;
mod download_plan;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod heartbeat_backup;
mod journal_shipper;
mod json_lines;
mod manifest_format;
mod object_backup;
mod restore_mark;

pub use age_encryption::BackupKeyring;
pub use audit_event_backup::{AuditBackupReader, AuditEventShipper};
pub use backup_download::{DownloadedJournal, RestoreWindowTolerance};
pub use backup_inspection::{BackupVerifyReport, ListedBackupSnapshot};
pub use backup_pruning::BackupPruneReport;
pub use backup_repository::BackupRepository;
pub use backup_uploader::{BackupFolderCheck, BackupUploader, ProductionSourceEvidence};
pub use download_plan::RestoreWindow;
pub use journal_shipper::{BackedUpPeriod, JournalShipper, ShippingRoundInput};
pub use manifest_format::{
    BackedUpBrakeState, BackedUpFile, BackupContentKind, BackupEntryManifest, BackupOriginPipeline,
    CompleteBackupSnapshot, LastDurableChange,
};
pub use object_backup::ObjectBackupShipper;
pub use restore_mark::{RestoreMark, address_of_site};
