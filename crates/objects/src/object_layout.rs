//! Which objects of a bucket or folder a pipeline copies, and how Teleport names them. Pure.
//!
//! Source: `lib/events` in Teleport, with one package for each store of recordings, and `athena` for Parquet files.

/// The subfolder of a destination that holds the files which are still being written.
pub const UNFINISHED: &str = ".driftless";

/// Ends the name of a session's summary. Teleport writes it as pending, and overwrites it when it is final.
pub(crate) const SUMMARY: &str = ".summary.json";
/// The metadata, with the value `true`, by which Teleport knows a pending summary in S3.
pub(crate) const OVERWRITABLE: &str = "teleport-internal-overwritable";

/// What a bucket or folder holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectLayout {
    /// Session recordings: `<session>.tar`, and other files whose names begin with `<session>.`.
    #[default]
    Recordings,
    /// Audit events as Parquet files: `<day>/<uuid>.parquet`.
    Athena,
    /// Any objects.
    Raw,
    /// The objects of a backup. No pipeline copies these.
    Backup,
}

impl ObjectLayout {
    /// The values of the key `layout`.
    pub const WORDS: [(&str, Self); 3] = [
        ("recordings", Self::Recordings),
        ("athena", Self::Athena),
        ("raw", Self::Raw),
    ];

    /// Returns whether the folder `name` can hold objects of this layout. `name` has no slash at its end.
    pub(crate) fn has_folder(self, name: &str) -> bool {
        match self {
            // Recordings are never in a subfolder. Teleport uses subfolders for its unfinished uploads.
            Self::Recordings => false,
            Self::Backup => matches!(
                name.split('/').next(),
                Some("log" | "snapshots" | "branches" | "horizons" | "heartbeats")
            ),
            Self::Athena | Self::Raw => name.split('/').next() != Some(UNFINISHED),
        }
    }

    /// Returns whether the object `name` belongs to this layout.
    pub fn has(self, name: &str) -> bool {
        let (folder, file) = name
            .rsplit_once('/')
            .map_or((None, name), |(folder, file)| (Some(folder), file));
        let is_wanted = match self {
            Self::Recordings => !file.starts_with('.') && !file.ends_with(".lock"),
            Self::Athena => file.ends_with(".parquet"),
            Self::Raw | Self::Backup => true,
        };
        is_wanted && folder.is_none_or(|folder| self.has_folder(folder))
    }

    /// Returns whether Teleport overwrites the object `name` in every kind of store.
    pub fn is_summary(self, name: &str) -> bool {
        self == Self::Recordings && name.ends_with(SUMMARY)
    }

    /// Returns whether the object `name` visibly lacks its end: it is empty, or a summary whose JSON breaks off.
    pub(crate) fn is_truncated(self, name: &str, bytes: &[u8]) -> bool {
        let breaks_off = || {
            serde_json::from_slice::<serde::de::IgnoredAny>(bytes)
                .is_err_and(|error| error.is_eof())
        };
        bytes.is_empty() || self.is_summary(name) && breaks_off()
    }

    /// Returns the *group* of `name`: `<session>.` for recordings, otherwise the whole name. All stores list groups in
    /// the same order. The order within a group can differ. For example, Azure stores a recording without `.tar`, and
    /// so lists it before the session's other files.
    pub fn group(self, name: &str) -> &str {
        match name.find('.') {
            Some(dot) if self == Self::Recordings => &name[..=dot],
            _ => name,
        }
    }
}

/// Returns whether every store can hold an object of this name. A name such as `../a` could escape from a folder.
pub fn is_portable(name: &str) -> bool {
    let is_plain = |part: &str| !matches!(part, "" | "." | "..") && part.len() <= 255;
    name.split('/').all(is_plain) && !name.contains(|c: char| c.is_control())
}

/// Returns whether `text` can be the id of a session. Refuses a short text: as a prefix of names, it would match many
/// recordings.
pub fn is_session(text: &str) -> bool {
    (16..=128).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Returns the name in Azure of an object of [`ObjectLayout::Recordings`]: a recording has no `.tar` there.
#[cfg(any(feature = "buckets", test))]
pub(crate) fn in_azure(name: &str) -> &str {
    name.strip_suffix(".tar")
        .filter(|session| !session.contains('.'))
        .unwrap_or(name)
}

/// Converts a name in Azure back to the name in other stores. The inverse of [`in_azure`].
#[cfg(any(feature = "buckets", test))]
pub(crate) fn from_azure(name: &str) -> String {
    if name.contains('.') {
        name.to_owned()
    } else {
        format!("{name}.tar")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_uploads_belong_to_no_layout() {
        for (layout, name, has) in [
            (ObjectLayout::Recordings, "0b5d.tar", true),
            (ObjectLayout::Recordings, "0b5d.summary.json", true),
            (ObjectLayout::Recordings, "multi/7/0b5d/1.part", false),
            (ObjectLayout::Recordings, "uploads/7/0b5d.upload", false),
            (ObjectLayout::Recordings, "0b5d.tar.lock", false),
            (ObjectLayout::Athena, "2026-04-01/019.parquet", true),
            (ObjectLayout::Athena, "results/7.csv", false),
            (ObjectLayout::Raw, "a/b/c", true),
            (ObjectLayout::Raw, "a/b/", true),
            (ObjectLayout::Raw, ".driftless/7", false),
        ] {
            assert_eq!(layout.has(name), has, "{layout:?} {name}");
        }
    }

    #[test]
    fn names_that_lead_out_of_a_folder_are_not_portable() {
        assert!(is_portable("2026-04-01/a b+c%.parquet"));
        for name in ["../a", "/etc/passwd", "a//b", "a/./b", "a\0", "a\nb", ""] {
            assert!(!is_portable(name), "{name:?}");
        }
    }

    #[test]
    fn azure_has_recordings_without_their_ending() {
        for (usual, azure) in [
            ("0b5d.tar", "0b5d"),
            ("0b5d.metadata", "0b5d.metadata"),
            ("a.b.tar", "a.b.tar"),
        ] {
            assert_eq!(
                (in_azure(usual), from_azure(azure).as_str()),
                (azure, usual)
            );
        }
    }
}
