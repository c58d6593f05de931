//! Parses YAML into a tree in which every key and value knows its line.
//!
//! `config_section.rs` reads typed values from this tree. So each error can name the key, its line and what is expected.
//! Errors never contain a value, because it may be a password. For the same reason, no type in this file that holds
//! values implements `Debug`.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::options::NonFiniteFloatPolicy;
use serde_saphyr::{DuplicateKeyPolicy, Error as YamlError, Spanned};

use crate::error::{Error, Result};

/// A value of the file, with its line.
#[derive(Clone)]
pub struct YamlNode {
    /// Number of the line, from 1.
    pub line: u64,
    /// The value itself.
    pub value: YamlValue,
}

/// A key of a map, with its line.
#[derive(Clone)]
pub struct YamlKey {
    /// The key. If no space follows the colon, YAML makes the value a part of the key; see [`shown`].
    pub name: String,
    /// Number of the line, from 1.
    pub line: u64,
}

/// Returns the part of a key that is safe to show: its leading letters, digits, `_`, `-` and `.`. The rest may be a
/// secret value, as in `password:abc` without a space.
pub fn shown(name: &str) -> &str {
    let ends_key = |c: char| !(c.is_alphanumeric() || matches!(c, '_' | '-' | '.'));
    name.split(ends_key).next().unwrap_or_default()
}

/// A YAML value.
#[derive(Clone)]
pub enum YamlValue {
    /// No value.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A whole number.
    Int(i128),
    /// A number with a fraction.
    Float(f64),
    /// A string.
    Text(String),
    /// A sequence.
    List(Vec<YamlNode>),
    /// A mapping, in the order of the file.
    Map(Vec<(YamlKey, YamlNode)>),
}

impl YamlValue {
    /// Returns the same value as JSON.
    pub fn json(&self) -> serde_json::Value {
        match self {
            Self::Null => serde_json::Value::Null,
            Self::Bool(value) => (*value).into(),
            Self::Int(value) => {
                i64::try_from(*value).map_or_else(|_| (*value as f64).into(), Into::into)
            }
            Self::Float(value) => (*value).into(),
            Self::Text(text) => text.as_str().into(),
            Self::List(nodes) => nodes.iter().map(|node| node.value.json()).collect(),
            Self::Map(entries) => entries
                .iter()
                .map(|(key, node)| (key.name.clone(), node.value.json()))
                .collect(),
        }
    }

    /// Returns the type of the value, for errors.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Null => "nothing",
            Self::Bool(_) => "a boolean",
            Self::Int(_) | Self::Float(_) => "a number",
            Self::Text(_) => "text",
            Self::List(_) => "a list",
            Self::Map(_) => "a map of keys",
        }
    }
}

impl YamlNode {
    /// Returns whether the value is exactly this text.
    pub fn is_text(&self, text: &str) -> bool {
        matches!(&self.value, YamlValue::Text(value) if value == text)
    }
}

/// Parses one YAML document, and ignores empty ones around it. `file` is the name of the file, for errors.
pub fn parse(file: &str, text: &str) -> Result<YamlNode> {
    let options = serde_saphyr::options! {
        with_snippet: false,
        duplicate_keys: DuplicateKeyPolicy::Error,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
    };
    let documents = serde_saphyr::from_multiple_with_options::<Spanned<YamlValue>>(text, options)
        .map_err(|error| {
        let line = error.location().map_or(1, |location| location.line());
        Error::config(format!(
            "cannot read {file} line {line}: {}",
            sentence(&error, text)
        ))
    })?;
    let documents = documents.into_iter().map(YamlNode::from);
    let mut filled = documents.filter(|node| !matches!(node.value, YamlValue::Null));
    let first = filled.next().unwrap_or(YamlNode {
        line: 1,
        value: YamlValue::Null,
    });
    match filled.next() {
        None => Ok(first),
        Some(second) => Err(Error::config(format!(
            "cannot read {file} line {}: a second YAML document begins; keep only one, and write several pipelines as a list \
             under `pipelines`",
            second.line
        ))),
    }
}

/// Describes a parser error in one sentence. Avoids the parser's own message where that could reveal a value.
fn sentence(error: &YamlError, text: &str) -> String {
    match error {
        // A key without a colon may be a piece of a password with commas.
        YamlError::DuplicateMappingKey { key: Some(key), .. }
            if text.contains(&format!("{}:", shown(key))) =>
        {
            format!(
                "the key `{}` is set twice; remove one of the two",
                shown(key)
            )
        }
        YamlError::DuplicateMappingKey { .. } => "a key is set twice; remove one of the two".into(),
        YamlError::ExternalMessage { msg, .. } if msg.starts_with("unexpected character") => {
            "not valid YAML: unexpected character; put the value in quotes".into()
        }
        YamlError::ExternalMessage { msg, .. } => format!("not valid YAML: {msg}"),
        YamlError::InvalidUtf8Input => "not valid YAML: the file is not UTF-8".into(),
        YamlError::NullIntoString { .. } => "not valid YAML: a key is empty".into(),
        YamlError::WithSnippet { error, .. } => sentence(error, text),
        _ => "not valid YAML".into(),
    }
}

impl From<Spanned<YamlValue>> for YamlNode {
    fn from(spanned: Spanned<YamlValue>) -> Self {
        Self {
            line: spanned.referenced.line(),
            value: spanned.value,
        }
    }
}

impl<'de> Deserialize<'de> for YamlValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(YamlTreeBuilder)
    }
}

struct YamlTreeBuilder;

impl<'de> Visitor<'de> for YamlTreeBuilder {
    type Value = YamlValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<YamlValue, E> {
        Ok(YamlValue::Null)
    }

    fn visit_none<E>(self) -> Result<YamlValue, E> {
        Ok(YamlValue::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<YamlValue, E> {
        Ok(YamlValue::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<YamlValue, E> {
        Ok(YamlValue::Int(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<YamlValue, E> {
        Ok(YamlValue::Int(value.into()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<YamlValue, E> {
        Ok(YamlValue::Int(value))
    }

    fn visit_u128<E>(self, value: u128) -> Result<YamlValue, E> {
        Ok(i128::try_from(value).map_or(YamlValue::Float(value as f64), YamlValue::Int))
    }

    fn visit_f64<E>(self, value: f64) -> Result<YamlValue, E> {
        Ok(YamlValue::Float(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<YamlValue, E> {
        Ok(YamlValue::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<YamlValue, A::Error> {
        let mut nodes = Vec::new();
        while let Some(node) = list.next_element::<Spanned<YamlValue>>()? {
            nodes.push(node.into());
        }
        Ok(YamlValue::List(nodes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<YamlValue, A::Error> {
        let mut nodes = Vec::new();
        while let Some((key, node)) = map.next_entry::<Spanned<String>, Spanned<YamlValue>>()? {
            nodes.push((
                YamlKey {
                    line: key.referenced.line(),
                    name: key.value,
                },
                node.into(),
            ));
        }
        Ok(YamlValue::Map(nodes))
    }
}
