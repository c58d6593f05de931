//! Parses and applies the patterns of `tables:` in the configuration: `schema.table`, where each part may contain `*`
//! and `?`.
//!
//! A pattern that begins with `!` excludes the tables that it matches. The order of the patterns does not matter.
//!
//! Identifiers are compared as they are in the catalog, without folding to lower case. Either part may be quoted, for
//! names that contain a dot.

use std::str::FromStr;

use driftless_core::error::{Error, Result};

use crate::sql_name::TableName;

/// A pattern of table names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TablePattern {
    name: TableName,
    excludes: bool,
}

/// Whether a list of patterns covers the table `schema`.`table`: one pattern matches it, and none excludes it.
pub fn covers(patterns: &[TablePattern], schema: &str, table: &str) -> bool {
    let any = |excludes| {
        patterns
            .iter()
            .any(|pattern| pattern.excludes == excludes && pattern.matches(schema, table))
    };
    any(false) && !any(true)
}

impl TablePattern {
    /// Whether it leaves out the table `schema`.`table`.
    pub(crate) fn leaves_out(&self, schema: &str, table: &str) -> bool {
        self.excludes && self.matches(schema, table)
    }
}

impl FromStr for TablePattern {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (name, excludes) = text
            .strip_prefix('!')
            .map_or((text, false), |name| (name, true));
        name.parse().map(|name| Self { name, excludes }).map_err(|()| {
            Error::config(format!(
                "cannot read the table pattern {text:?}: write schema.table, for example public.*; if a schema or \
                 table name contains a dot, put it in double quotes"
            ))
        })
    }
}

impl TablePattern {
    /// Whether the pattern matches the table `schema`.`table`. `*` matches any characters, `?` one.
    pub fn matches(&self, schema: &str, table: &str) -> bool {
        glob(&self.name.schema, schema) && glob(&self.name.name, table)
    }

    /// Whether the pattern excludes the tables that it matches.
    pub(crate) fn excludes(&self) -> bool {
        self.excludes
    }

    /// Whether the pattern names a single table, without `*` and `?`.
    pub(crate) fn is_exact(&self) -> bool {
        !self.name.schema.contains(['*', '?']) && !self.name.name.contains(['*', '?'])
    }
}

impl std::fmt::Display for TablePattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}{}",
            if self.excludes { "!" } else { "" },
            self.name.text()
        )
    }
}

/// Whether `pattern` matches the whole `text`. After a mismatch, the search backtracks only to the last `*`. So it
/// takes at most as many steps as the product of both lengths.
fn glob(pattern: &str, text: &str) -> bool {
    let pattern: Vec<char> = pattern.chars().collect();
    let text: Vec<char> = text.chars().collect();
    let mut p = 0;
    let mut t = 0;
    let mut star = None;
    while t < text.len() {
        match pattern.get(p) {
            Some('*') => {
                star = Some((p, t));
                p += 1;
            }
            Some(&c) if c == '?' || c == text[t] => {
                p += 1;
                t += 1;
            }
            _ => {
                let Some((after, taken)) = star else {
                    return false;
                };
                star = Some((after, taken + 1));
                p = after + 1;
                t = taken + 1;
            }
        }
    }
    pattern[p..].iter().all(|&c| c == '*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_matches_any_characters_within_its_part() {
        for (pattern, schema, table, expected) in [
            ("public.*", "public", "a.b", true),
            ("public.*", "public2", "a", false),
            ("*.*", "x", "y", true),
            ("p*c.t_*_x", "public", "t_1_x", true),
            ("p*c.t_*_x", "public", "t_x", false),
            ("public.a*b*b", "public", "abb", true),
            ("public.a*b*b", "public", "ab", false),
            ("public.a?b*", "public", "a.bc", true),
            ("public.a?b", "public", "ab", false),
            ("public.?", "public", "ü", true),
            ("public.*", "public", "", true),
            ("public.Users", "public", "users", false),
            ("\"we.ird\".\"a\"\"b\"", "we.ird", "a\"b", true),
        ] {
            let pattern: TablePattern = pattern.parse().unwrap();
            assert_eq!(
                pattern.matches(schema, table),
                expected,
                "{pattern} {schema}.{table}"
            );
        }
    }

    #[test]
    fn exclamation_mark_excludes_tables() {
        let patterns: Vec<TablePattern> = ["!public.audit_*", "public.*"]
            .map(|text| text.parse().unwrap())
            .into();
        assert!(covers(&patterns, "public", "accounts"));
        assert!(
            !covers(&patterns, "public", "audit_2026") && !covers(&patterns, "other", "accounts")
        );
        assert!(
            !covers(&patterns[..1], "public", "accounts"),
            "an exclusion alone selects no table"
        );
        assert_eq!(patterns[0].to_string(), "!public.audit_*");
    }

    #[test]
    fn invalid_pattern_error_shows_an_example() {
        for text in ["", "accounts", "a.b.c", ".b", "a.", "\"a.b", "a\"b.c"] {
            let error = text.parse::<TablePattern>().unwrap_err().to_string();
            assert!(error.contains("public.*"), "{text:?}: {error}");
        }
    }
}
