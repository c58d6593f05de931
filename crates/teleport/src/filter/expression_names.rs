//! Finds the names inside of Teleport's expressions and patterns. Pure.
//!
//! Predicates, label expressions and templates all have the syntax of Go's expressions. A pattern is a regular
//! expression between `^` and `$`, or else a text with `*` (`lib/utils/replace.go`).

use super::ExclusionReason;

enum ExpressionToken<'t> {
    /// An operand or a function, such as `user.spec.traits["team"]`, and its components.
    Path(&'t str, Vec<String>),
    /// A string, and its value.
    Literal(&'t str, String),
    Other(&'t str),
}

/// Returns `text` in which `replace` has changed each string that stands in one comparison with a personal operand,
/// and each mail address. `is_personal` gets the components of an operand.
pub(super) fn replace_literals(
    text: &str,
    is_personal: impl Fn(&[String]) -> bool,
    replace: impl Fn(&str) -> Result<String, ExclusionReason>,
) -> Result<String, ExclusionReason> {
    let mut out = String::new();
    for comparison in
        tokens(text).split_inclusive(|token| matches!(token, ExpressionToken::Other("&" | "|")))
    {
        let has_person = comparison
            .iter()
            .any(|token| matches!(token, ExpressionToken::Path(_, path) if is_personal(path)));
        for token in comparison {
            match token {
                ExpressionToken::Literal(_, value) if has_person || value.contains('@') => {
                    out.push_str(&serde_json::Value::from(replace(value)?).to_string())
                }
                ExpressionToken::Path(text, _)
                | ExpressionToken::Literal(text, _)
                | ExpressionToken::Other(text) => out.push_str(text),
            }
        }
    }
    Ok(out)
}

fn tokens(mut text: &str) -> Vec<ExpressionToken<'_>> {
    let is_in_path = |c: char| c.is_alphanumeric() || "_.".contains(c);
    let mut all = Vec::new();
    while let Some(first) = text.chars().next() {
        let upto = |rest: &str| &text[..text.len() - rest.len()];
        let (token, rest) = if let Some((value, rest)) = literal(text) {
            (ExpressionToken::Literal(upto(rest), value), rest)
        } else if is_in_path(first) {
            let mut rest = text.trim_start_matches(is_in_path);
            let mut path: Vec<_> = upto(rest).split('.').map(str::to_owned).collect();
            let opening = if path == ["labels_matching"] {
                '('
            } else {
                '['
            };
            if let Some((index, after)) = rest
                .trim_start()
                .strip_prefix(opening)
                .and_then(|inner| literal(inner.trim_start()))
            {
                path.push(index);
                rest = after;
            }
            (ExpressionToken::Path(upto(rest), path), rest)
        } else {
            let rest = &text[first.len_utf8()..];
            (ExpressionToken::Other(upto(rest)), rest)
        };
        all.push(token);
        text = rest;
    }
    all
}

/// Returns the value of the string with which `text` begins, and what follows it.
fn literal(text: &str) -> Option<(String, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        return raw
            .split_once('`')
            .map(|(value, rest)| (value.to_owned(), rest));
    }

    let mut rest = text.strip_prefix('"')?.chars();
    let mut value = String::new();
    loop {
        match rest.next()? {
            '"' => return Some((value, rest.as_str())),
            '\\' => value.push(rest.next()?),
            plain => value.push(plain),
        }
    }
}

/// Whether a word of these `parts` touches one of the unknown texts that stand between them.
pub(super) fn splits_a_word<'t>(parts: impl IntoIterator<Item = &'t str>) -> bool {
    Vec::from_iter(parts).windows(2).any(|pair| {
        pair[0].ends_with(char::is_alphanumeric) || pair[1].starts_with(char::is_alphanumeric)
    })
}

/// Returns a regular expression, or the replacement for one, in which `replace` has changed each run of plain characters.
/// Fails if a run may be only a part of a word.
pub(super) fn replace_in_regex(
    mut rest: &str,
    replace: impl Fn(&str) -> String,
) -> Result<String, ExclusionReason> {
    let mut out = String::new();
    let mut plain = String::new();
    // The same without its groups, and with `*` for all that is unknown.
    let mut outline = String::new();

    while let Some(first) = rest.chars().next() {
        let after = &rest[first.len_utf8()..];
        let through = |ends: &[char]| rest.find(ends).map_or(rest.len(), |end| end + 1);
        let (syntax_len, outlined) = match (first, after.chars().next()) {
            ('\\', Some(escaped)) if escaped.is_ascii_punctuation() => (2, "-"),
            ('\\', Some(class)) => (1 + class.len_utf8(), "*"),
            ('[', _) => (through(&[']']), "*"),
            ('{', _) | ('$', Some('{')) => (through(&['}']), "*"),
            ('(', Some('?')) => (through(&[':', ')', '>']), ""),
            (')', Some('?')) => (2, ""),
            ('(' | ')', _) => (1, ""),
            ('$', Some('0'..='9')) => (
                1 + after.bytes().take_while(u8::is_ascii_digit).count(),
                "*",
            ),
            ('^' | '$' | '|', _) => (1, "-"),
            // People seldom escape the dots of an address.
            ('.', Some('*' | '+' | '?' | '{')) | ('*' | '+' | '?', _) => (1, "*"),
            _ => {
                if plain.is_empty()
                    && first.is_alphanumeric()
                    && outline.ends_with(char::is_alphanumeric)
                {
                    return Err(ExclusionReason::PartOfName);
                }
                plain.push(first);
                outline.push(first);
                rest = after;
                continue;
            }
        };
        out.push_str(&replace(&std::mem::take(&mut plain)));
        out.push_str(&rest[..syntax_len]);
        outline.push_str(outlined);
        rest = &rest[syntax_len..];
    }

    if splits_a_word(outline.split('*')) {
        return Err(ExclusionReason::PartOfName);
    }
    Ok(out + &replace(&plain))
}
