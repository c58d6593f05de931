//! A map of YAML keys that can be merged and changed.
//!
//! This map is for Teleport's files. So unlike `yaml::Section`, it ignores unknown keys and does not expand `${…}`.

use driftless_core::error::{Error, Result};
use driftless_core::yaml::yaml_tree::{YamlKey, YamlNode, YamlValue};

/// Keys with their values, in the order in which they were first set. The values may be passwords.
#[derive(Clone, Default)]
pub(crate) struct OrderedYamlMap(Vec<(String, YamlValue)>);

impl OrderedYamlMap {
    /// Returns the keys of a map, or `None` if the value is not a map.
    pub(crate) fn of(value: &YamlValue) -> Option<Self> {
        let YamlValue::Map(entries) = value else {
            return None;
        };
        let entries = entries
            .iter()
            .filter(|(_, node)| !matches!(node.value, YamlValue::Null));
        Some(Self(
            entries
                .map(|(key, node)| (key.name.clone(), node.value.clone()))
                .collect(),
        ))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &YamlValue)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value))
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.iter().any(|(name, _)| name == key)
    }

    /// Returns the value of a key. As in Teleport and Helm, `""`, `0` and `false` count as not set.
    pub(crate) fn get(&self, key: &str) -> Option<&YamlValue> {
        self.iter()
            .find(|(name, _)| *name == key)
            .map(|(_, value)| value)
            .filter(|value| match value {
                YamlValue::Text(text) => !text.is_empty(),
                YamlValue::Bool(false) | YamlValue::Int(0) => false,
                _ => true,
            })
    }

    /// Returns the value of a key if it is text.
    pub(crate) fn str(&self, key: &str) -> Option<&str> {
        if let Some(YamlValue::Text(text)) = self.get(key) {
            Some(text)
        } else {
            None
        }
    }

    /// Reads a text or a whole number. Fails if the key has another type.
    pub(crate) fn text(&self, key: &str) -> Result<Option<String>> {
        self.get(key).map(|value| text(key, value)).transpose()
    }

    /// Reads a list of texts. A single text counts as a list of one.
    pub(crate) fn texts(&self, key: &str) -> Result<Vec<String>> {
        match self.get(key) {
            Some(YamlValue::List(nodes)) => {
                nodes.iter().map(|node| text(key, &node.value)).collect()
            }
            _ => Ok(self.text(key)?.into_iter().collect()),
        }
    }

    /// Reads a map inside this one. A missing map is empty.
    pub(crate) fn section(&self, key: &str) -> Result<Self> {
        let Some(value) = self.get(key) else {
            return Ok(Self::default());
        };
        Self::of(value).ok_or_else(|| {
            Error::config(format!(
                "`{key}` must be a map of keys, found {}",
                value.name()
            ))
        })
    }

    /// Returns only the keys in `names` that are set, in that order.
    pub(crate) fn only(&self, names: &[&str]) -> Self {
        Self(
            names
                .iter()
                .filter_map(|name| Some(((*name).to_owned(), self.get(name)?.clone())))
                .collect(),
        )
    }

    pub(crate) fn set(mut self, key: &str, value: YamlValue) -> Self {
        match self.0.iter_mut().find(|(name, _)| name == key) {
            Some((_, old)) => *old = value,
            None => self.0.push((key.to_owned(), value)),
        }
        self
    }

    pub(crate) fn set_text(self, key: &str, text: impl Into<String>) -> Self {
        self.set(key, YamlValue::Text(text.into()))
    }

    pub(crate) fn set_texts(self, key: &str, texts: impl IntoIterator<Item = String>) -> Self {
        let nodes = texts.into_iter().map(|text| YamlNode {
            line: 0,
            value: YamlValue::Text(text),
        });
        self.set(key, YamlValue::List(nodes.collect()))
    }

    /// Sets each key of `overrides`. Merges two maps under the same key, as Helm does.
    pub(crate) fn merge(self, overrides: Self) -> Self {
        overrides.0.into_iter().fold(self, |keys, (key, value)| {
            match keys.get(&key).and_then(Self::of).zip(Self::of(&value)) {
                Some((old, new)) => keys.set(&key, old.merge(new).into_value()),
                None => keys.set(&key, value),
            }
        })
    }

    /// Sets a key of a map inside this one. `path` has dots between the keys.
    pub(crate) fn set_at(self, path: &str, value: YamlValue) -> Self {
        let nested = path.rsplit('.').fold(value, |value, key| {
            Self::default().set(key, value).into_value()
        });
        self.merge(Self::of(&nested).unwrap_or_default())
    }

    pub(crate) fn into_value(self) -> YamlValue {
        YamlValue::Map(
            self.0
                .into_iter()
                .map(|(name, value)| (YamlKey { name, line: 0 }, YamlNode { line: 0, value }))
                .collect(),
        )
    }

    pub(crate) fn json(&self) -> serde_json::Value {
        self.iter()
            .map(|(key, value)| (key, value.json()))
            .collect()
    }
}

fn text(key: &str, value: &YamlValue) -> Result<String> {
    match value {
        YamlValue::Text(text) => Ok(text.clone()),
        YamlValue::Int(number) => Ok(number.to_string()),
        other => Err(Error::config(format!(
            "`{key}` must be text, found {}",
            other.name()
        ))),
    }
}
