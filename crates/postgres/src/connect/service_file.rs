//! Reads named sets of connection parameters from `pg_service.conf`.
//!
//! It follows libpq, "The Connection Service File". It looks in `~/.pg_service.conf` or the file that `PGSERVICEFILE`
//! names, then in the directory that `PGSYSCONFDIR` names. LDAP is not supported.

use std::path::PathBuf;

use driftless_core::error::Result;

use crate::connect::dsn_parser::{DsnPairs, wrong};

/// Returns the connection parameters of the service `name` in `pg_service.conf`. Reads files, so it blocks briefly.
pub(crate) fn section(name: &str, env: &dyn Fn(&str) -> Option<String>) -> Result<DsnPairs> {
    let own = env("PGSERVICEFILE")
        .map(PathBuf::from)
        .or_else(|| env("HOME").map(|home| PathBuf::from(home).join(".pg_service.conf")));
    let system = env("PGSYSCONFDIR").unwrap_or_else(|| "/etc/postgresql-common".into());
    let files = own
        .into_iter()
        .chain([PathBuf::from(system).join("pg_service.conf")]);
    let found = files
        .filter_map(|path| std::fs::read_to_string(path).ok())
        .find_map(|text| find(&text, name));
    found.ok_or_else(|| wrong(&format!("no pg_service.conf defines the service {name:?}")))
}

/// Returns the parameters in section `name` of `text`, the contents of a service file. `None` if it has no such
/// section.
fn find(text: &str, name: &str) -> Option<DsnPairs> {
    let mut found = None;
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if let Some(section) = line
            .strip_prefix('[')
            .and_then(|line| line.strip_suffix(']'))
        {
            if found.is_some() {
                break;
            }
            found = (section == name).then(DsnPairs::new);
        } else if let (Some(pairs), Some((key, value))) = (&mut found, line.split_once('=')) {
            pairs.push((key.trim().to_owned(), value.trim().to_owned()));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_ends_where_the_next_begins() {
        let text = "# comment\n[a]\nhost=x\n port = 1 \n\n[b]\nhost=y\n";
        assert_eq!(
            find(text, "a").unwrap(),
            [("host".into(), "x".into()), ("port".into(), "1".into())]
        );
        assert_eq!(find(text, "b").unwrap(), [("host".into(), "y".into())]);
        assert_eq!(find(text, "c"), None);
    }
}
