//! Writes keys and values as YAML. Each value stays in one line, whatever it contains. Keys are written as they are.

use crate::yaml::yaml_tree::{YamlKey, YamlNode, YamlValue};

/// Returns a key with its value, as one line.
pub fn line(key: &str, value: &YamlValue) -> String {
    format!("{key}: {}\n", written(value))
}

/// Formats a map on one line, as `{ key: value, … }`.
pub fn map<'t>(keys: impl Iterator<Item = &'t (YamlKey, YamlNode)>) -> String {
    let all: Vec<_> = keys
        .map(|(key, node)| format!("{}: {}", key.name, written(&node.value)))
        .collect();
    format!("{{ {} }}", all.join(", "))
}

/// Formats a value on one line.
pub(super) fn written(value: &YamlValue) -> String {
    match value {
        YamlValue::Null => "null".to_owned(),
        YamlValue::Bool(value) => value.to_string(),
        YamlValue::Int(value) => value.to_string(),
        YamlValue::Float(value) => value.to_string(),
        YamlValue::Text(text) => quoted(text),
        YamlValue::List(all) => {
            format!(
                "[{}]",
                all.iter()
                    .map(|node| written(&node.value))
                    .collect::<Vec<_>>()
                    .join(", ")
            )
        }
        YamlValue::Map(keys) => map(keys.iter()),
    }
}

/// Quotes a text as in JSON, which is valid YAML. Also escapes the unprintable characters that JSON leaves as they are.
pub(super) fn quoted(text: &str) -> String {
    printable(&serde_json::Value::from(text).to_string())
}

/// Replaces each unprintable character, including line breaks, by an escape such as `\u001b`. A line of JSON keeps its
/// meaning, and a second call changes nothing.
pub fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unprintable(c) {
            out.push_str(&format!("\\u{:04x}", u32::from(c)))
        } else {
            out.push(c)
        }
    }
    out
}

/// Whether a character may end a line, control a terminal, turn the direction of text, or be refused by a YAML parser.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}
