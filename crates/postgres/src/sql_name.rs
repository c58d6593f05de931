//! The name of a table or a sequence, as two strings: its schema, and its name within the schema.
//!
//! Checkpoints, the journal, messages and the configuration need a name as text. [`text`] writes that form, and
//! [`TableName`]'s `parse` reads it back. Ordinary names are not quoted: `public.orders`. A part with a dot or a quote
//! is quoted as in PostgreSQL: `a."b.c"` and `"a.b".c` are two tables. Invariant: two different names never have the
//! same text.

use std::fmt;
use std::str::FromStr;

/// The name of a table or a sequence, as in the catalog. `Display` writes it for SQL: always quoted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableName {
    /// Schema.
    pub schema: String,
    /// Name within the schema.
    pub name: String,
}

impl TableName {
    /// Creates a name from its parts.
    pub fn new(schema: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            schema: schema.into(),
            name: name.into(),
        }
    }

    /// Returns the name as text, see `text`.
    pub fn text(&self) -> String {
        text(&self.schema, &self.name)
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", quoted(&self.schema), quoted(&self.name))
    }
}

/// Parses the output of `text`. The error is `()`, so the caller must write the message.
impl FromStr for TableName {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (schema, rest) = part(text).ok_or(())?;
        let (name, rest) = rest.strip_prefix('.').and_then(part).ok_or(())?;
        if rest.is_empty() {
            Ok(Self { schema, name })
        } else {
            Err(())
        }
    }
}

/// Returns a name as text: `schema.name`. A part is quoted only if it could be misread without quotes.
pub(crate) fn text(schema: &str, name: &str) -> String {
    let part = |part: &str| {
        if part.contains(['.', '"']) {
            quoted(part)
        } else {
            part.to_owned()
        }
    };
    format!("{}.{}", part(schema), part(name))
}

/// Quotes an identifier for SQL.
pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes the name of an object in a schema for SQL: `"schema"."name"`.
pub(crate) fn qualified(schema: &str, name: &str) -> String {
    TableName::new(schema, name).to_string()
}

/// Quotes a text as an SQL literal that is valid for any `standard_conforming_strings`.
pub(crate) fn literal(text: &str) -> String {
    postgres_protocol::escape::escape_literal(text)
        .trim_start()
        .to_owned()
}

/// Returns SQL that runs a `statement` of PL/pgSQL, unless `condition` holds.
pub(crate) fn unless(condition: &str, statement: &str) -> String {
    format!(
        "do {}",
        literal(&format!(
            "begin if not ({condition}) then {statement}; end if; end"
        ))
    )
}

/// Returns a `collate` clause with a leading space, or nothing if there is no collation.
pub(crate) fn collate(collation: Option<&str>) -> String {
    collation
        .map(|name| format!(" collate {name}"))
        .unwrap_or_default()
}

/// Reads one identifier, quoted or not, from the start of `text`. Returns it, and the text after it.
fn part(text: &str) -> Option<(String, &str)> {
    if let Some(mut rest) = text.strip_prefix('"') {
        let mut name = String::new();
        loop {
            let (before, after) = rest.split_once('"')?;
            name.push_str(before);
            match after.strip_prefix('"') {
                Some(after) => {
                    name.push('"');
                    rest = after;
                }
                None => return (!name.is_empty()).then_some((name, after)),
            }
        }
    }
    let end = text.find('.').unwrap_or(text.len());
    let (name, rest) = text.split_at(end);
    (!name.is_empty() && !name.contains('"')).then(|| (name.to_owned(), rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn table_names_are_quoted_only_if_needed() {
        for (schema, name, expected) in [
            ("public", "orders", "public.orders"),
            ("Public", "two words/ü*", "Public.two words/ü*"),
            ("a", "b.c", "a.\"b.c\""),
            ("a.b", "c", "\"a.b\".c"),
            ("a", "\"b\"", "a.\"\"\"b\"\"\""),
        ] {
            assert_eq!(text(schema, name), expected);
        }
    }

    proptest! {
        #[test]
        fn table_name_survives_a_round_trip(schema in "[a.\" /]{1,5}", name in "[a.\" /]{1,5}") {
            let name = TableName::new(schema, name);
            prop_assert_eq!(name.text().parse(), Ok(name));
        }
    }
}
