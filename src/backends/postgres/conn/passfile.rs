//! Reads passwords from `~/.pgpass`, by host, port, database and user.
//!
//! It follows libpq, "The Password File". The matching is pure; only [`look_up`] reads the file. As in libpq, a file
//! that group or others can read is ignored with a warning, and a missing file is no error. Invariant: no message ever
//! contains a password.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::backends::postgres::conn::secret::Secret;

/// LIMIT: bytes in a password file. Real files have a few KiB.
const SIZE_MAX: u64 = 1 << 20;

/// The connection that needs a password. A line of the file must match all these values.
#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    /// The host as in the connection string; `localhost` for the default socket directory.
    pub host: &'a str,
    pub port: u16,
    pub dbname: &'a str,
    pub user: &'a str,
}

/// Returns the password of the first line of the file `path` that matches `wanted`. `None` if the file does not exist
/// or others may read it. Reads a small file, so it blocks briefly.
pub fn look_up(path: &Path, wanted: Wanted<'_>) -> Option<Secret> {
    let meta = std::fs::metadata(path).ok()?;
    let refusal = if !meta.is_file() {
        Some("it is not a plain file")
    } else if meta.mode() & 0o077 != 0 {
        Some("group or others have access to it: chmod 0600")
    } else if meta.len() > SIZE_MAX {
        Some("it is larger than 1 MiB")
    } else {
        None
    };
    if let Some(why) = refusal {
        tracing::warn!(path = %path.display(), why, "the password file is not used");
        return None;
    }
    find(&std::fs::read_to_string(path).ok()?, wanted)
}

/// Returns the password of the first line of `text` that matches `wanted`.
pub fn find(text: &str, wanted: Wanted<'_>) -> Option<Secret> {
    let port = wanted.port.to_string();
    text.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let mut rest = line.strip_suffix('\r').unwrap_or(line);
        for value in [wanted.host, &port, wanted.dbname, wanted.user] {
            let (field, after) = cut(rest)?;
            if field != "*" && unescape(field) != value {
                return None;
            }
            rest = after;
        }
        // As in libpq, the password ends at the next colon or at the end of the line.
        let password = unescape(cut(rest).map_or(rest, |(field, _)| field));
        (!password.is_empty()).then(|| Secret::new(password))
    })
}

/// Splits `line` at the next colon without a backslash before it. Returns the field before the colon, and the text
/// after it.
fn cut(line: &str) -> Option<(&str, &str)> {
    let mut escaped = false;
    for (at, c) in line.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ':' => return Some((line.get(..at)?, line.get(at + 1..)?)),
            _ => {}
        }
    }
    None
}

fn unescape(raw: &str) -> String {
    let mut text = String::with_capacity(raw.len());
    let mut chars = raw.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => text.extend(chars.next()),
            c => text.push(c),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const WANTED: Wanted<'static> = Wanted { host: "db-1", port: 5432, dbname: "teleport", user: "u" };

    #[test]
    fn the_first_line_that_matches_wins() {
        for (text, expected) in [
            ("db-1:5432:teleport:u:one\n*:*:*:*:two", Some("one")),
            ("db-2:5432:teleport:u:one\n*:*:*:*:two", Some("two")),
            ("#db-1:5432:teleport:u:one\n", None),
            (r"db-1:5432:teleport:u:o\:n\\e", Some(r"o:n\e")),
            ("db-1:5432:teleport:u:one:two", Some("one")),
            ("db-1:5432:teleport:u:", None),
            ("db-1:5432:teleport:u", None),
            ("db-1:5433:teleport:u:one", None),
            (r"\*:5432:teleport:u:one", None),
            ("db-1:5432:teleport:u:one\r\n", Some("one")),
            ("", None),
        ] {
            assert_eq!(find(text, WANTED).as_ref().map(Secret::reveal), expected, "{text}");
        }
    }

    #[test]
    fn an_escaped_field_matches_its_plain_form() {
        let wanted = Wanted { host: "::1", ..WANTED };
        assert_eq!(find(r"\:\:1:*:*:*:one", wanted).unwrap().reveal(), "one");
    }

    #[test]
    fn passfile_readable_by_others_is_ignored() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pgpass");
        std::fs::write(&path, "*:*:*:*:one").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(look_up(&path, WANTED), None);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(look_up(&path, WANTED).unwrap().reveal(), "one");
        assert_eq!(look_up(dir.path(), WANTED), None);
        assert_eq!(look_up(&dir.path().join("none"), WANTED), None);
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[*:\\\\#a\n\r é]{0,60}") {
            drop(find(&text, WANTED));
        }
    }
}
