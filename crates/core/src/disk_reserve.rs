//! Keeps part of each local disk free, because the cluster or its database may write to the same disk.
//!
//! Every file that grows with the data asks here first: the journal, spools, indexes, scratch copies and backups in a
//! folder. A refusal is the error of a full disk, so callers need no second reaction. Small records do not ask, and so
//! driftless can still save its state while the rest is paused.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfs, fstatvfs, statvfs};

const MIB: u64 = 1 << 20;

/// Why driftless writes, which decides how much of the reserve it must leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskUse {
    /// Continuous work, which leaves the whole reserve.
    Routine,
    /// A command's temporary copy. It may take half of the reserve, so that a journal that has taken all other space
    /// does not prevent a recovery.
    Temporary,
}

/// The size of a file system, and how much of it an unprivileged user can still write, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The size.
    pub total: u64,
    /// The free space, including the reserve.
    pub free: u64,
}

impl DiskSpace {
    /// Measures the disk of `path`, which need not exist yet. Returns `None` if the file system reports no size.
    pub fn of(path: &Path) -> Option<Self> {
        let path = std::path::absolute(path).ok()?;
        Self::from_stat(&path.ancestors().find_map(|path| statvfs(path).ok())?)
    }

    fn from_stat(stat: &StatVfs) -> Option<Self> {
        (stat.f_blocks > 0).then(|| Self {
            total: stat.f_blocks.saturating_mul(stat.f_frsize),
            free: stat.f_bavail.saturating_mul(stat.f_frsize),
        })
    }

    /// Returns a tenth of the disk, but at most `most`. A small disk gives up to a quarter, to reach 16 MiB.
    fn share(self, most: u64) -> u64 {
        (self.total / 10).clamp(16 * MIB, most).min(self.total / 4)
    }

    /// LIMIT: the bytes that driftless leaves free. 1 GiB is what PostgreSQL's log takes between two checkpoints.
    pub fn reserve(self) -> u64 {
        self.share(1024 * MIB)
    }

    /// Returns how many more bytes driftless may write.
    pub fn room(self, usage: DiskUse) -> u64 {
        self.free.saturating_sub(match usage {
            DiskUse::Routine => self.reserve(),
            DiskUse::Temporary => self.reserve() / 2,
        })
    }

    /// LIMIT: whether the reserve is so near that an operator should make room. 4 GiB last an hour at 1 MB/s.
    pub fn is_low(self) -> bool {
        self.room(DiskUse::Routine) < self.share(4096 * MIB)
    }

    /// Checks that driftless may write `bytes` more.
    ///
    /// # Errors
    /// `StorageFull`, if they would take from the reserve.
    pub fn require_room(self, bytes: u64, usage: DiskUse) -> io::Result<()> {
        if bytes <= self.room(usage) {
            return Ok(());
        }
        let why = format!(
            "driftless keeps {} MiB of the disk free for other programs; make room there",
            self.reserve() / MIB
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, why))
    }
}

/// Checks that `file` may grow by `bytes`.
///
/// # Errors
/// As [`DiskSpace::require_room`].
pub fn require_room(file: &File, bytes: usize, usage: DiskUse) -> io::Result<()> {
    let space = fstatvfs(file).ok().as_ref().and_then(DiskSpace::from_stat);
    space.map_or(Ok(()), |space| space.require_room(bytes as u64, usage))
}

/// Writes all `bytes` at `offset`, unless they would take from the reserve.
///
/// # Errors
/// As [`DiskSpace::require_room`], or those of the write.
pub fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    require_room(file, bytes.len(), DiskUse::Routine)?;
    file.write_all_at(bytes, offset)
}

/// Keeps the reserve for a file that a library writes in many small pieces, such as a SQLite database.
#[derive(Debug)]
pub struct GrowthGuard {
    folder: PathBuf,
    usage: DiskUse,
    /// Bytes that were announced since the disk was last measured.
    unchecked: u64,
}

impl GrowthGuard {
    /// LIMIT: the disk is measured once for this many bytes, which is far below any reserve.
    const CHECK_EVERY: u64 = 256 << 10;

    /// Creates the guard of a file in `folder`.
    pub fn new(folder: &Path, usage: DiskUse) -> Self {
        Self {
            folder: folder.to_owned(),
            usage,
            unchecked: 0,
        }
    }

    /// Announces that about `bytes` more will be written.
    ///
    /// # Errors
    /// As [`DiskSpace::require_room`].
    pub fn grow(&mut self, bytes: usize) -> io::Result<()> {
        self.unchecked += bytes as u64;
        if self.unchecked < Self::CHECK_EVERY {
            return Ok(());
        }
        if let Some(space) = DiskSpace::of(&self.folder) {
            space.require_room((bytes as u64).max(Self::CHECK_EVERY), self.usage)?;
        }
        self.unchecked = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(total_mib: u64, free_mib: u64) -> DiskSpace {
        DiskSpace {
            total: total_mib * MIB,
            free: free_mib * MIB,
        }
    }

    #[test]
    fn the_reserve_is_a_tenth_of_the_disk_within_bounds() {
        let reserves = [16, 100, 5_000, 1 << 20].map(|total| disk(total, 0).reserve() / MIB);
        assert_eq!(reserves, [4, 16, 500, 1024]);
    }

    #[test]
    fn a_disk_is_low_well_before_writes_are_refused() {
        assert!(!disk(5_000, 1_000).is_low());
        let low = disk(5_000, 999);
        assert!(low.is_low());
        low.require_room(499 * MIB, DiskUse::Routine).unwrap();
        let refused = low.require_room(500 * MIB, DiskUse::Routine).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_temporary_copy_may_take_half_of_the_reserve() {
        assert_eq!(disk(5_000, 500).room(DiskUse::Routine), 0);
        assert_eq!(disk(5_000, 500).room(DiskUse::Temporary), 250 * MIB);
    }
}
