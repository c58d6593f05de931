//! Expands `${NAME}` and `${file:/path}` in values, so that the configuration file need not contain secrets.
//!
//! Only values are expanded, never keys. Inserted text is not expanded again, so an inserted password may contain `${`.
//! Write `$${` for a literal `${`. A `$` before any other character is a plain `$`, because connection strings contain
//! it. A variable that is not set is an error: a typing error must not become an empty password.

use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The variables and files that values may refer to. Tests use a fake implementation.
pub trait ExpansionEnvironment {
    /// Returns the value of an environment variable, or `None` if it is not set.
    fn variable(&self, name: &str) -> Option<String>;
    /// Returns the text of a file, or the reason why the file cannot be read.
    fn file(&self, path: &Path) -> Result<String, String>;
}

/// The environment and files of this process.
pub struct ProcessEnvironment;

/// LIMIT: size in bytes of the configuration file, and of each file in `${file:…}`. Real ones have a few KiB. The limit
/// protects the memory if a path points to a database or a device by mistake.
pub const MAX_FILE: u64 = 1 << 20;

impl ExpansionEnvironment for ProcessEnvironment {
    fn variable(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }

    fn file(&self, path: &Path) -> Result<String, String> {
        read_text(path)
    }
}

/// Reads a text file of at most [`MAX_FILE`] bytes. Refuses one that all users may change, because a configuration
/// says where the cluster's keys go, and which commands run.
pub fn read_text(path: &Path) -> Result<String, String> {
    use std::io::Read as _;
    let mut text = String::new();
    let file = std::fs::File::open(path).map_err(reason)?;
    let metadata = file.metadata().map_err(reason)?;
    if metadata.is_dir() {
        return Err("it is a directory".into());
    }
    // The mode of a pipe, or of a file without a name, lets nobody in.
    if metadata.is_file() && metadata.nlink() > 0 && metadata.mode() & 0o002 != 0 {
        return Err(format!(
            "it is writable by all users; check its contents, then run `chmod go-w {}`",
            path.display()
        ));
    }
    file.take(MAX_FILE + 1)
        .read_to_string(&mut text)
        .map_err(reason)?;
    if text.len() as u64 > MAX_FILE {
        return Err("it is larger than 1 MiB, so it is probably the wrong file".into());
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

fn reason(error: std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::NotFound => "there is no such file".into(),
        std::io::ErrorKind::PermissionDenied => "permission denied".into(),
        std::io::ErrorKind::InvalidData => "it is not UTF-8 text".into(),
        kind => kind.to_string(),
    }
}

/// Replaces each `${…}` in a value. An error names the variable or file, but contains no value.
pub fn expand(text: &str, environment: &dyn ExpansionEnvironment) -> Result<String, String> {
    expand_tracked(text, environment).map(|expanded| expanded.text)
}

/// A text whose references were replaced. It may hold secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct ExpandedText {
    /// The whole text.
    pub text: String,
    /// The bytes of `text` that each reference has put there, in order. A parser must take them as values.
    pub inserted: Vec<Range<usize>>,
}

pub(super) fn expand_tracked(
    text: &str,
    environment: &dyn ExpansionEnvironment,
) -> Result<ExpandedText, String> {
    let mut inserted = Vec::new();
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, reference)) = rest.split_once("${") {
        if let Some(literal) = before.strip_suffix('$') {
            out.push_str(literal);
            out.push_str("${");
            rest = reference;
            continue;
        }
        out.push_str(before);
        let (name, after) = reference
            .split_once('}')
            .ok_or("has `${` without `}`; write `$${` for a plain `${`")?;
        let start = out.len();
        out.push_str(&resolve(name, environment)?);
        inserted.push(start..out.len());
        rest = after;
    }
    out.push_str(rest);
    Ok(ExpandedText {
        text: out,
        inserted,
    })
}

fn resolve(name: &str, environment: &dyn ExpansionEnvironment) -> Result<String, String> {
    if let Some(path) = name.strip_prefix("file:") {
        let text = environment.file(Path::new(path)).map_err(|why| {
            format!("takes its value from the file {path}, which cannot be read: {why}")
        })?;
        // Editors and `echo` end a file with a line break, which is not part of the password.
        return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
    }
    let valid = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if name.is_empty() || !name.chars().all(valid) {
        return Err("has a `${…}` that names neither a variable nor `file:/path`; write `$${` for a plain `${`".into());
    }
    environment
        .variable(name)
        .ok_or_else(|| format!("needs the environment variable {name}, which is not set"))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fake;

    impl ExpansionEnvironment for Fake {
        fn variable(&self, name: &str) -> Option<String> {
            (name == "HOST").then(|| "db-1".to_owned())
        }

        fn file(&self, path: &Path) -> Result<String, String> {
            if path == Path::new("/run/pw") {
                Ok("s3${HOST}cret\n".into())
            } else {
                Err("there is no such file".into())
            }
        }
    }

    #[test]
    fn values_expand_once() {
        for (text, expanded) in [
            ("plain", "plain"),
            ("a$b$", "a$b$"),
            ("x-${HOST}-y", "x-db-1-y"),
            ("${file:/run/pw}", "s3${HOST}cret"),
            ("${HOST}${HOST}", "db-1db-1"),
            ("$${HOST}", "${HOST}"),
        ] {
            assert_eq!(expand(text, &Fake).unwrap(), expanded);
        }
    }

    #[test]
    fn expansion_error_names_the_cause() {
        for (text, error) in [
            (
                "${PASSWORD}",
                "needs the environment variable PASSWORD, which is not set",
            ),
            (
                "${file:/x}",
                "takes its value from the file /x, which cannot be read: there is no such file",
            ),
            ("a${b", "has `${` without `}`; write `$${` for a plain `${`"),
            (
                "${}",
                "has a `${…}` that names neither a variable nor `file:/path`; write `$${` for a plain `${`",
            ),
        ] {
            assert_eq!(expand(text, &Fake).unwrap_err(), error);
        }
    }
}
