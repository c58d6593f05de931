//! Parses the lines of the output plugin `test_decoding`. Pure.
//!
//! `contrib/test_decoding/test_decoding.c` defines them. A change looks like this:
//!
//! ```text
//! table public."My Table": UPDATE: old-key: id[integer]:1 new-tuple: id[integer]:2 name[text]:'it''s'
//! ```

use driftless_core::error::{Error, Result};

use crate::sql_name::TableName;

/// One line. It may hold line breaks, within a value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TestDecodingChange {
    Insert(TableName, TextTuple),
    /// The old row is empty unless the key has changed, or the replica identity is `FULL`.
    Update(TableName, TextTuple, TextTuple),
    Delete(TableName, TextTuple),
    Truncate(Vec<TableName>),
    /// The beginning or the end of a transaction, or a message.
    Other,
}

/// Columns by name. An old row lacks those that are null.
pub(crate) type TextTuple = Vec<(String, TestDecodingValue)>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TestDecodingValue {
    Null,
    /// A large value that an update has not changed.
    Unchanged,
    /// As the type's output function writes it.
    Text(String),
}

/// Parses one line.
///
/// # Errors
/// Corrupt, for a change in another form. The error shows nothing of the line.
pub(crate) fn parse(line: &str) -> Result<TestDecodingChange> {
    let Some(rest) = line.strip_prefix("table ") else {
        return Ok(TestDecodingChange::Other);
    };
    TestDecodingScanner(rest).change().ok_or_else(|| {
        Error::corrupt(
            "cannot read a change of PostgreSQL: test_decoding has written an unknown form",
        )
    })
}

/// The rest of a line.
struct TestDecodingScanner<'a>(&'a str);

impl TestDecodingScanner<'_> {
    fn change(mut self) -> Option<TestDecodingChange> {
        let mut tables = vec![self.table()?];
        while self.skip(", ") {
            tables.push(self.table()?);
        }
        if self.skip(": TRUNCATE:") {
            return Some(TestDecodingChange::Truncate(tables));
        }

        let table = tables.pop()?;
        let change = if self.skip(": INSERT:") {
            TestDecodingChange::Insert(table, self.tuple()?)
        } else if self.skip(": DELETE:") {
            TestDecodingChange::Delete(table, self.tuple()?)
        } else if self.skip(": UPDATE: old-key:") {
            let old = self.tuple()?;
            self.require(" new-tuple:")?;
            TestDecodingChange::Update(table, old, self.tuple()?)
        } else {
            self.require(": UPDATE:")?;
            TestDecodingChange::Update(table, TextTuple::new(), self.tuple()?)
        };
        self.0.is_empty().then_some(change)
    }

    fn table(&mut self) -> Option<TableName> {
        let schema = self.identifier()?;
        self.require(".")?;
        Some(TableName::new(schema, self.identifier()?))
    }

    fn tuple(&mut self) -> Option<TextTuple> {
        let mut columns = TextTuple::new();
        if self.skip(" (no-tuple-data)") {
            return Some(columns);
        }

        while !self.0.starts_with(" new-tuple:") && self.skip(" ") {
            let name = self.identifier()?;
            self.skip_type()?;
            columns.push((name, self.datum()?));
        }
        Some(columns)
    }

    /// Skips `[type]:`. The type may be an array's, and may have quoted parts.
    fn skip_type(&mut self) -> Option<()> {
        self.require("[")?;
        while !self.skip("]:") {
            if self.skip("\"") {
                self.quoted('"')?;
            } else {
                let next = self.0.chars().next()?;
                self.0 = &self.0[next.len_utf8()..];
            }
        }
        Some(())
    }

    fn datum(&mut self) -> Option<TestDecodingValue> {
        if self.skip("'") || self.skip("B'") {
            return self.quoted('\'').map(TestDecodingValue::Text);
        }
        Some(match self.until(|next| next == ' ') {
            "null" => TestDecodingValue::Null,
            "unchanged-toast-datum" => TestDecodingValue::Unchanged,
            "true" => TestDecodingValue::Text("t".to_owned()),
            "false" => TestDecodingValue::Text("f".to_owned()),
            number => TestDecodingValue::Text(number.to_owned()),
        })
    }

    fn identifier(&mut self) -> Option<String> {
        if self.skip("\"") {
            return self.quoted('"');
        }
        let plain = self.until(|next| !next.is_ascii_alphanumeric() && next != '_');
        (!plain.is_empty()).then(|| plain.to_owned())
    }

    /// Reads up to the closing `quote`. Within the text, a quote is doubled.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let mut text = String::new();
        loop {
            let (part, rest) = self.0.split_once(quote)?;
            text.push_str(part);

            let Some(rest) = rest.strip_prefix(quote) else {
                self.0 = rest;
                return Some(text);
            };
            text.push(quote);
            self.0 = rest;
        }
    }

    fn until(&mut self, is_end: impl Fn(char) -> bool) -> &str {
        let (word, rest) = self.0.split_at(self.0.find(is_end).unwrap_or(self.0.len()));
        self.0 = rest;
        word
    }

    fn skip(&mut self, text: &str) -> bool {
        self.require(text).is_some()
    }

    fn require(&mut self, text: &str) -> Option<()> {
        self.0 = self.0.strip_prefix(text)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(name: &str, value: &str) -> (String, TestDecodingValue) {
        (name.to_owned(), TestDecodingValue::Text(value.to_owned()))
    }

    #[test]
    fn names_and_values_may_look_like_the_syntax() {
        let line = r#"table public."a: ""b""": UPDATE: old-key: id[integer]:1 new-tuple: id[integer]:-2 "x y"["t]:"[]]:'it''s new-tuple: ' b[bit]:B'10' n[text]:null"#;
        let new = vec![
            text("id", "-2"),
            text("x y", "it's new-tuple: "),
            text("b", "10"),
            ("n".to_owned(), TestDecodingValue::Null),
        ];
        assert_eq!(
            parse(line).unwrap(),
            TestDecodingChange::Update(
                TableName::new("public", "a: \"b\""),
                vec![text("id", "1")],
                new
            )
        );
    }

    proptest! {
        #[test]
        fn no_line_causes_a_panic(rest in r#"( |a|é|\[|\]:|"|'|new-tuple:|old-key:)*"#) {
            drop(parse(&format!("table a.b: UPDATE:{rest}")));
        }
    }
}
