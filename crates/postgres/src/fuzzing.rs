//! The harnesses with which `make fuzz` tests connection strings and the replication stream.

use driftless_core::error::{Error, Result};
use driftless_core::yaml::variable_expansion::ExpandedText;

use crate::connect::{PostgresConnectionInfo, dsn_parser};
pub use crate::stream::fuzzing::pgoutput;

/// Reads the input as a connection string, and as the password that a `${…}` puts into one.
///
/// # Errors
/// If it is no connection string.
///
/// # Panics
/// That is a finding.
pub fn connection_string(input: &[u8]) -> Result<()> {
    let text = str::from_utf8(input).map_err(|_| Error::config("it is not UTF-8"))?;
    if !text.is_empty() && !text.contains('\0') {
        check_password("postgresql://user:", text, "@host/database");
        check_password("password=", text, " host=host");
        check_password("password='", text, "' host=host");
    }

    dsn_parser::url_without_passwords(text);
    let info = parse(text)?;
    let written = dsn_parser::write(&dsn_parser::read(text)?);
    assert_eq!(parse(&written).ok(), Some(info));

    let shown =
        parse(&dsn_parser::without_passwords(text)).expect("a shown string must be readable");
    assert!(
        shown
            .password
            .is_none_or(|word| word.reveal() == "PASSWORD")
    );
    Ok(())
}

fn parse(text: &str) -> Result<PostgresConnectionInfo> {
    let environment = |name: &str| (name == "USER").then(|| "user".to_owned());
    PostgresConnectionInfo::parse(text, &environment, &|_| Ok(Vec::new()))
}

/// A password must be read as it is, whatever syntax it holds.
fn check_password(before: &str, password: &str, after: &str) {
    let inserted = before.len()..before.len() + password.len();
    let expanded = ExpandedText {
        text: [before, password, after].concat(),
        inserted: vec![inserted],
    };

    let info = parse(&dsn_parser::escaped(&expanded)).expect("any password must be accepted");
    assert!(info.password.is_some_and(|read| read.reveal() == password));
    assert_eq!(info.targets[0].to_string(), "host:5432");
}

#[cfg(test)]
mod tests {
    use driftless_testkit::fuzz_corpus::replay;

    use super::*;

    #[test]
    fn no_stream_of_the_corpus_causes_a_panic() {
        replay("pgoutput", "valid", pgoutput);
    }

    #[test]
    fn no_connection_string_of_the_corpus_causes_a_panic() {
        replay("connection_strings", "valid-dsn", connection_string);
    }
}
