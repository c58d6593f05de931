//! Reads passwords from `~/.pgpass`, by host, port, database and user.
//!
//! It follows libpq, "The Password File". The matching is pure; only [`look_up`] reads the file. As in libpq, a file
//! that group or others can read is ignored with a warning, and a missing file is no error. Invariant: no message ever
//! contains a password.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use driftless_core::yaml::SecretString;

/// LIMIT: bytes in a password file. Real files have a few KiB.
const SIZE_MAX: u64 = 1 << 20;

/// Returns the password from the first line of the file `path` that matches `connection`: host, port, database and
/// user. `None` if the file does not exist or other users may read it. Reads a small file, so it blocks briefly.
pub(crate) fn look_up(path: &Path, connection: [&str; 4]) -> Option<SecretString> {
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
        tracing::warn!(path = %path.display(), why, "ignoring the password file");
        return None;
    }
    find(&std::fs::read_to_string(path).ok()?, connection)
}

fn find(text: &str, connection: [&str; 4]) -> Option<SecretString> {
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .find_map(|line| {
            let mut rest = line.strip_suffix('\r').unwrap_or(line);
            for value in connection {
                let (field, after) = split_field(rest)?;
                if field != "*" && unescape(field) != value {
                    return None;
                }
                rest = after;
            }
            // As in libpq, the password ends at the next colon or at the end of the line.
            let password = unescape(split_field(rest).map_or(rest, |(field, _)| field));
            (!password.is_empty()).then(|| SecretString::new(password))
        })
}

/// Splits `line` at the next colon without a backslash before it. Returns the field before the colon, and the text
/// after it.
fn split_field(line: &str) -> Option<(&str, &str)> {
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
    use proptest::prelude::*;

    use super::*;

    const CONNECTION: [&str; 4] = ["db-1", "5432", "teleport", "u"];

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
            assert_eq!(
                find(text, CONNECTION).as_ref().map(SecretString::reveal),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn an_escaped_field_matches_its_plain_form() {
        let connection = ["::1", "5432", "teleport", "u"];
        assert_eq!(
            find(r"\:\:1:*:*:*:one", connection).unwrap().reveal(),
            "one"
        );
    }

    #[test]
    fn passfile_readable_by_others_is_ignored() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pgpass");
        std::fs::write(&path, "*:*:*:*:one").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(look_up(&path, CONNECTION), None);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(look_up(&path, CONNECTION).unwrap().reveal(), "one");
        assert_eq!(look_up(dir.path(), CONNECTION), None);
        assert_eq!(look_up(&dir.path().join("none"), CONNECTION), None);
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[*:\\\\#a\n\r é]{0,60}") {
            drop(find(&text, CONNECTION));
        }
    }
}
