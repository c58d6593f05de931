//! Tells which defects the watch of an etcd version has.
//!
//! etcd backports each fix to a patch release of several minor versions. All data here is from etcd's release notes.
//! Pure.

use std::fmt;

/// A version of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct EtcdVersion {
    major: u16,
    minor: u16,
    patch: u16,
}

/// The oldest supported version: it splits large watch answers into fragments, and lets every user ask about leases.
pub(crate) const OLDEST: EtcdVersion = EtcdVersion::new(3, 4, 0);

/// The oldest version in which only the role `root` may read a member's status. The restriction exists in 3.5.28 to
/// 3.5.31, and in 3.6.0 to 3.6.11 (etcd#21663).
pub(crate) const STATUS_ROOT_ONLY: EtcdVersion = EtcdVersion::new(3, 5, 28);

impl EtcdVersion {
    /// Creates the version `major.minor.patch`.
    pub const fn new(major: u16, minor: u16, patch: u16) -> Self {
        Self {
            major,
            minor,
            patch,
        }
    }

    /// Parses `3.6.16`, with or without a suffix (`3.6.0-rc.1`); `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        let end = text
            .find(|c: char| !(c.is_ascii_digit() || c == '.'))
            .unwrap_or(text.len());
        let mut parts = text.get(..end)?.split('.').map(|part| part.parse().ok());
        let version = Self {
            major: parts.next()??,
            minor: parts.next()??,
            patch: parts.next().unwrap_or(Some(0))?,
        };
        parts.next().is_none().then_some(version)
    }

    /// Returns whether this version has a fix. `fixed` names the first release with the fix in each minor version of
    /// etcd 3, as (minor, patch). Later minor versions have it from the beginning. Earlier ones never got it.
    fn has(self, fixed: &[(u16, u16)]) -> bool {
        match fixed
            .iter()
            .find(|(minor, _)| (self.major, self.minor) == (3, *minor))
        {
            Some((_, patch)) => self.patch >= *patch,
            None => fixed
                .iter()
                .all(|(minor, _)| (self.major, self.minor) > (3, *minor)),
        }
    }

    /// Returns whether progress notifications are reliable: a notification for revision N follows all events up to N.
    /// Then a stream can continue from N. Older servers could send the notification ahead of those events.
    pub(crate) fn progress_is_in_order(self) -> bool {
        self.has(PROGRESS)
    }

    /// Returns whether a new watch gets progress notifications even if its keys do not change.
    pub(crate) fn notifies_idle_watches(self) -> bool {
        self.has(QUIET)
    }

    /// Returns the watch defects of this version, each as a sentence.
    pub(crate) fn defects(self) -> impl Iterator<Item = &'static str> {
        DEFECTS
            .iter()
            .filter(move |(fixed, _)| !self.has(fixed))
            .map(|(_, what)| *what)
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The first releases that keep progress notifications in order: etcd#15220.
const PROGRESS: &[(u16, u16)] = &[(4, 25), (5, 8)];
/// The first releases that notify quiet watches. The fix of #15220 broke this feature, and etcd#17566 repaired it.
const QUIET: &[(u16, u16)] = &[(4, 31), (5, 13)];

/// The known watch defects. Each entry has the first releases with the fix, and a description of the defect. See
/// etcd#15220, #15271, #17529 with #17566, #18089 and #19179.
const DEFECTS: &[(&[(u16, u16)], &str)] = &[
    (
        PROGRESS,
        "a watch may report progress before it has delivered the events",
    ),
    (
        &[(4, 25), (5, 8)],
        "a watch may see old events again after its member was disconnected",
    ),
    (
        QUIET,
        "a slow watch may lose events at a compaction, and a quiet watch gets no progress notifications",
    ),
    (
        &[(4, 34), (5, 16)],
        "a watch may miss a delete if the cluster compacts it right away",
    ),
    (
        &[(4, 36), (5, 18)],
        "a watch that starts at the compaction revision may miss a delete",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> EtcdVersion {
        EtcdVersion::parse(text).unwrap()
    }

    #[test]
    fn versions_are_read_and_ordered() {
        assert_eq!(of("3.6.16"), EtcdVersion::new(3, 6, 16));
        assert_eq!(of("3.6.0-rc.1"), EtcdVersion::new(3, 6, 0));
        assert_eq!(of("3.7"), EtcdVersion::new(3, 7, 0));
        assert_eq!(of("3.4.23").to_string(), "3.4.23");
        assert!(of("3.10.0") > of("3.9.9") && of("3.3.27") < OLDEST);
        for broken in ["", "three", "3", "3.", "3.x.1", "3.4.5.6", "99999.1.1"] {
            assert_eq!(EtcdVersion::parse(broken), None, "{broken}");
        }
    }

    #[test]
    fn releases_with_ordered_progress_are_known() {
        for (version, safe) in [
            ("3.3.27", false),
            ("3.4.23", false),
            ("3.4.24", false),
            ("3.4.25", true),
            ("3.5.7", false),
            ("3.5.8", true),
            ("3.6.0", true),
            ("4.0.0", true),
        ] {
            assert_eq!(of(version).progress_is_in_order(), safe, "{version}");
        }
    }

    #[test]
    fn newer_releases_report_progress_to_quiet_watches() {
        for (version, told) in [
            ("3.4.30", false),
            ("3.4.31", true),
            ("3.5.12", false),
            ("3.5.13", true),
            ("3.6.0", true),
        ] {
            assert_eq!(of(version).notifies_idle_watches(), told, "{version}");
        }
    }

    #[test]
    fn release_has_the_defects_that_later_ones_fixed() {
        for (version, count) in [
            ("3.4.23", 5),
            ("3.4.25", 3),
            ("3.4.36", 0),
            ("3.5.12", 3),
            ("3.5.15", 2),
            ("3.5.17", 1),
            ("3.6.16", 0),
        ] {
            assert_eq!(of(version).defects().count(), count, "{version}");
        }
    }
}
