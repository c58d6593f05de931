//! Splits an expression's text into tokens.

use crate::error::{Error, Result};

/// LIMIT: bytes of an expression, as documented: 4 KB.
const LONGEST: usize = 4096;

/// A piece of an expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LexerToken {
    /// A name or a keyword.
    Word(String),
    /// A placeholder for a name, with its `#`.
    Name(String),
    /// A placeholder for a value, with its `:`.
    Value(String),
    /// The number in `[3]`.
    Index(usize),
    /// A comparator, a parenthesis, …
    Sign(&'static str),
}

impl LexerToken {
    /// Returns the token as it is written in the expression.
    pub fn text(&self) -> String {
        match self {
            Self::Word(text) | Self::Name(text) | Self::Value(text) => text.clone(),
            Self::Index(index) => index.to_string(),
            Self::Sign(sign) => (*sign).to_owned(),
        }
    }
}

/// All signs. A longer sign comes before the signs that it begins with.
const SIGNS: &[&str] = &[
    "<>", "<=", ">=", "=", "<", ">", "(", ")", "[", "]", ",", ".", "+", "-",
];

/// Splits the text of an expression into tokens. `what` names the request's parameter in errors.
///
/// # Errors
/// If a character begins no token, or if the text is too long or empty.
pub fn tokens(text: &str, what: &str) -> Result<Vec<LexerToken>> {
    if text.is_empty() {
        return Err(Error::invalid(format!(
            "Invalid {what}: The expression can not be empty;"
        )));
    }
    if text.len() > LONGEST {
        return Err(Error::invalid(format!(
            "Invalid {what}: Expression size has exceeded the maximum allowed size; expression size: {}",
            text.len()
        )));
    }
    let mut found = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let (token, length) = if first.is_ascii_alphabetic() || first == '_' {
            let length = word(rest);
            (LexerToken::Word(rest[..length].to_owned()), length)
        } else if matches!(first, '#' | ':') && word(&rest[1..]) > 0 {
            let length = 1 + word(&rest[1..]);
            let text = rest[..length].to_owned();
            (
                if first == '#' {
                    LexerToken::Name(text)
                } else {
                    LexerToken::Value(text)
                },
                length,
            )
        } else if first.is_ascii_digit() {
            let length = rest.bytes().take_while(u8::is_ascii_digit).count();
            let index = rest[..length].parse().map_err(|_| unknown(what, rest))?;
            (LexerToken::Index(index), length)
        } else {
            let sign = SIGNS
                .iter()
                .find(|sign| rest.starts_with(**sign))
                .ok_or_else(|| unknown(what, rest))?;
            (LexerToken::Sign(sign), sign.len())
        };
        found.push(token);
        rest = rest[length..].trim_start();
    }
    Ok(found)
}

fn word(text: &str) -> usize {
    text.bytes()
        .take_while(|b| b.is_ascii_alphanumeric() || *b == b'_')
        .count()
}

fn unknown(what: &str, rest: &str) -> Error {
    let token: String = rest.chars().take(1).collect();
    let near: String = rest.chars().take(10).collect();
    Error::invalid(format!(
        "Invalid {what}: Syntax error; token: \"{token}\", near: \"{near}\""
    ))
}
