//! Reads one map of the configuration file, key by key.
//!
//! If a value is wrong, the error names the key, its line and what is expected there, but never the value. A section
//! records which keys are requested. [`ConfigSection::finish`] fails if the map has other keys, so the list of known keys
//! always matches the code.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::model::EventRetention;
use crate::timing_settings::TimingSettings;
use crate::yaml::secret_string::SecretString;
use crate::yaml::variable_expansion::{self, ExpansionEnvironment};
use crate::yaml::yaml_tree::{YamlKey, YamlNode, YamlValue, shown};
use crate::yaml::{unit_parsing, yaml_writer};

/// Data that all sections of a file share.
pub struct ConfigFileContext<'a> {
    /// The name of the file, for errors.
    pub file: &'a str,
    /// Whether driftless has generated the text, so that its line numbers mean nothing to the user.
    pub is_generated: bool,
    /// Looks up the variables and files in `${…}`.
    pub environment: &'a dyn ExpansionEnvironment,
    /// Whether the file has only the keys of `teleport backend clone` at its top. That tool ignores unknown keys.
    pub is_teleports_format: Cell<bool>,
    /// Notes for the user that are not errors.
    pub notes: RefCell<Vec<String>>,
    /// The timing of the process, which becomes part of the settings of each side.
    pub timing: TimingSettings,
    /// Each request for a key so far: the name of its section, the key, and the expected value. The JSON Schema of the
    /// configuration is made from these.
    pub requests: RefCell<Vec<(String, &'static str, ExpectedConfigType)>>,
}

/// What a reader expects as the value of a key. A text may always hold `${…}`.
#[derive(Clone, Debug, PartialEq)]
pub enum ExpectedConfigType {
    /// Anything, unless another request for the key says more.
    Any,
    /// Exactly this.
    Literal(serde_json::Value),
    /// A text.
    Text,
    /// `true` or `false`.
    Boolean,
    /// A whole number.
    Integer,
    /// Any number.
    Number,
    /// A number of bytes, or a text with a unit.
    Size,
    /// One of these words, in upper or lower case.
    Choice(Vec<String>),
    /// A text, or a list of texts.
    Texts,
    /// A section.
    Section,
    /// A section, or a list of sections.
    Sections,
}

impl ConfigFileContext<'_> {
    /// Returns an error about a line of the file.
    pub fn error(&self, line: u64, what: impl std::fmt::Display) -> Error {
        if self.is_generated {
            return Error::config(format!("cannot write {}: {what}", self.file));
        }
        Error::config(format!("cannot read {} line {line}: {what}", self.file))
    }

    /// Adds a note about a line of the file.
    pub fn note(&self, line: u64, what: impl std::fmt::Display) {
        self.notes
            .borrow_mut()
            .push(format!("{} line {line}: {what}", self.file));
    }
}

/// One map of the configuration file.
pub struct ConfigSection<'a> {
    /// The file that is being read.
    pub context: &'a ConfigFileContext<'a>,
    name: String,
    /// The words that locate this section in error messages, such as `` in `src` ``. Empty for the top level.
    location: String,
    /// The line on which the section begins.
    pub line: u64,
    entries: Vec<ConfigEntry<'a>>,
    requested: RefCell<Vec<&'static str>>,
    /// A section that provides the keys which are missing here.
    defaults: Option<&'a ConfigSection<'a>>,
}

struct ConfigEntry<'a> {
    key: &'a YamlKey,
    node: &'a YamlNode,
    used: Cell<bool>,
    is_secret: Cell<bool>,
}

impl<'a> ConfigSection<'a> {
    /// Reads a node as a map.
    pub fn new(context: &'a ConfigFileContext<'a>, name: &str, node: &'a YamlNode) -> Result<Self> {
        let location = if name.is_empty() {
            String::new()
        } else {
            format!(" in `{name}`")
        };
        let entries = match &node.value {
            YamlValue::Map(entries) => entries
                .iter()
                .map(|(key, node)| ConfigEntry {
                    key,
                    node,
                    used: Cell::new(false),
                    is_secret: Cell::new(false),
                })
                .collect(),
            YamlValue::Null => Vec::new(),
            other if name.is_empty() => {
                let what = format!(
                    "expected keys such as `src:` and `dst:`, found {}",
                    other.name()
                );
                return Err(context.error(node.line, what));
            }
            other => {
                let what = format!("`{name}` must be a map of keys, found {}", other.name());
                return Err(context.error(node.line, what));
            }
        };
        Ok(Self {
            context,
            name: name.to_owned(),
            location,
            line: node.line,
            entries,
            requested: RefCell::default(),
            defaults: None,
        })
    }

    /// Returns this section with `defaults` as the fallback for missing keys.
    #[must_use]
    pub fn or_else(self, defaults: &'a ConfigSection<'a>) -> Self {
        Self {
            defaults: Some(defaults),
            ..self
        }
    }

    /// Returns the node of a key, and marks the key as known. A key without a value counts as missing.
    pub fn node(&self, key: &'static str) -> Option<&'a YamlNode> {
        self.own(key).or_else(|| self.defaults?.own(key))
    }

    /// Returns the node of a key in this section itself, and marks the key as known. Ignores the defaults.
    pub fn own(&self, key: &'static str) -> Option<&'a YamlNode> {
        self.requested.borrow_mut().push(key);
        self.record(key, ExpectedConfigType::Any);
        let entry = self.entries.iter().find(|entry| entry.key.name == key)?;
        entry.used.set(true);
        (!matches!(entry.node.value, YamlValue::Null)).then_some(entry.node)
    }

    fn record(&self, key: &'static str, expected: ExpectedConfigType) {
        self.context
            .requests
            .borrow_mut()
            .push((self.name.clone(), key, expected));
    }

    /// Returns whether a key has exactly this value, such as `auto` in place of a number.
    pub fn is(&self, key: &'static str, value: impl Into<serde_json::Value>) -> bool {
        let value = value.into();
        self.record(key, ExpectedConfigType::Literal(value.clone()));
        self.node(key)
            .is_some_and(|node| node.value.json() == value)
    }

    /// Returns whether the section has a key. Does not mark the key as known.
    pub fn has(&self, key: &str) -> bool {
        self.entries.iter().any(|entry| entry.key.name == key)
    }

    /// Returns the line of a key, or the line of the section if the key is missing.
    pub fn line_of(&self, key: &str) -> u64 {
        match self.entries.iter().find(|entry| entry.key.name == key) {
            Some(entry) => entry.key.line,
            None => self
                .defaults
                .filter(|defaults| defaults.has(key))
                .map_or(self.line, |all| all.line_of(key)),
        }
    }

    /// Returns an error about a key.
    pub fn wrong(&self, key: &str, what: impl std::fmt::Display) -> Error {
        self.context.error(
            self.line_of(key),
            format!("`{key}`{} {what}", self.location),
        )
    }

    fn mistyped(&self, key: &str, expected: &str, node: &YamlNode) -> Error {
        let hint = match node.value {
            YamlValue::Bool(_) | YamlValue::Int(_) | YamlValue::Float(_) if expected == TEXT => {
                "; put it in quotes"
            }
            _ => "",
        };
        self.wrong(
            key,
            format!("must be {expected}, found {}{hint}", node.value.name()),
        )
    }

    fn expand(&self, key: &str, text: &str) -> Result<String> {
        variable_expansion::expand(text, self.context.environment)
            .map_err(|why| self.wrong(key, why))
    }

    /// Reads the value of `key` as text, and passes it to `parse`, which returns `None` if it is invalid. `kind`
    /// says which other YAML types, such as numbers, to convert to text. Any remaining type is an error. `expected`
    /// describes a valid value, for errors.
    fn parsed<T>(
        &self,
        key: &'static str,
        expected: &str,
        kind: ExpectedConfigType,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>> {
        self.record(key, kind.clone());
        let Some(node) = self.node(key) else {
            return Ok(None);
        };
        let text = match (&node.value, kind) {
            (YamlValue::Text(text), _) => self.expand(key, text)?,
            (YamlValue::Bool(_), ExpectedConfigType::Boolean)
            | (
                YamlValue::Int(_),
                ExpectedConfigType::Integer | ExpectedConfigType::Number | ExpectedConfigType::Size,
            )
            | (YamlValue::Float(_), ExpectedConfigType::Number) => {
                yaml_writer::written(&node.value)
            }
            _ => return Err(self.mistyped(key, expected, node)),
        };
        parse(&text)
            .map(Some)
            .ok_or_else(|| self.wrong(key, format!("must be {expected}")))
    }

    /// Reads a text, and replaces each `${…}` in it.
    pub fn text(&self, key: &'static str) -> Result<Option<String>> {
        self.parsed(key, TEXT, ExpectedConfigType::Text, |text| {
            Some(text.to_owned())
        })
    }

    /// Reads a secret: a text that must never be printed, such as a password.
    pub fn secret(&self, key: &'static str) -> Result<Option<SecretString>> {
        self.entries
            .iter()
            .filter(|entry| entry.key.name == key)
            .for_each(|entry| entry.is_secret.set(true));
        self.record(key, ExpectedConfigType::Text);
        match self.node(key) {
            None => Ok(None),
            Some(YamlNode {
                value: YamlValue::Text(text),
                ..
            }) => SecretString::expand(text, self.context.environment)
                .map(Some)
                .map_err(|why| self.wrong(key, why)),
            Some(node) => Err(self.mistyped(key, TEXT, node)),
        }
    }

    /// Reads a text. Fails if the key is missing or the text is empty.
    pub fn required(&self, key: &'static str, meaning: &str) -> Result<String> {
        match self.text(key)? {
            Some(text) if !text.is_empty() => Ok(text),
            Some(_) => Err(self.wrong(key, format!("is empty; it must be {meaning}"))),
            None => Err(self.missing(key, meaning)),
        }
    }

    /// Reads a secret, like [`Self::secret`]. Fails if the key is missing or the text is empty.
    pub fn required_secret(&self, key: &'static str, meaning: &str) -> Result<SecretString> {
        match self.secret(key)? {
            Some(text) if !text.reveal().is_empty() => Ok(text),
            Some(_) => Err(self.wrong(key, format!("is empty; it must be {meaning}"))),
            None => Err(self.missing(key, meaning)),
        }
    }

    /// Returns the error for a required key that is missing.
    pub fn missing(&self, key: &str, meaning: &str) -> Error {
        if let Some(entry) = self
            .entries
            .iter()
            .find(|entry| entry.key.name != key && shown(&entry.key.name) == key)
        {
            return self.context.error(
                entry.key.line,
                format!("`{key}`{} {MISSING_SPACE}", self.location),
            );
        }
        let is_near = |entry: &&ConfigEntry<'_>| {
            // Only a short key could be near another known one, or near the rest of a password.
            !entry.used.get()
                && strsim::osa_distance(&entry.key.name, key) <= (key.len() / 4).clamp(1, 2)
        };
        if let Some(ConfigEntry {
            key: YamlKey { name, line },
            ..
        }) = self.entries.iter().find(is_near)
        {
            return self.context.error(
                *line,
                format!(
                    "unknown key `{}`{}; did you mean `{key}`?",
                    shown(name),
                    self.location
                ),
            );
        }
        self.context.error(
            self.line,
            format!("`{key}` is missing{}; it must be {meaning}", self.location),
        )
    }

    /// Reads `true` or `false`. Also accepts `yes`, `no`, `on` and `off`, as YAML 1.1 does.
    pub fn boolean(&self, key: &'static str) -> Result<Option<bool>> {
        self.parsed(key, "true or false", ExpectedConfigType::Boolean, |text| {
            text.parse().ok()
        })
    }

    /// Reads a whole number from `least` to `most`.
    pub fn number(&self, key: &'static str, least: i64, most: i64) -> Result<Option<i64>> {
        let expected = match (least, most) {
            (i64::MIN, i64::MAX) => "a whole number".to_owned(),
            _ => format!("a whole number from {least} to {most}"),
        };
        let parse = |text: &str| {
            text.trim()
                .parse::<i64>()
                .ok()
                .filter(|value| (least..=most).contains(value))
        };
        self.parsed(key, &expected, ExpectedConfigType::Integer, parse)
    }

    /// Reads a rate per second from `least` to `most`. Returns the interval, which is `1 / rate`.
    pub fn rate(&self, key: &'static str, least: f64, most: f64) -> Result<Option<Duration>> {
        let expected = format!("a number from {least} to {most}");
        let parse = |text: &str| {
            text.trim()
                .parse::<f64>()
                .ok()
                .filter(|value| (least..=most).contains(value))
        };
        let rate = self.parsed(key, &expected, ExpectedConfigType::Number, parse)?;
        Ok(rate.map(|rate| Duration::from_secs_f64(1.0 / rate)))
    }

    /// Reads a size in bytes, which must be at least `least`.
    pub fn size(&self, key: &'static str, least: u64) -> Result<Option<u64>> {
        match self.parsed(
            key,
            unit_parsing::SIZE,
            ExpectedConfigType::Size,
            unit_parsing::size,
        )? {
            Some(size) if size < least => {
                Err(self.wrong(key, format!("must be at least {}MiB", least >> 20)))
            }
            size => Ok(size),
        }
    }

    /// Reads a duration, such as `10s`.
    pub fn duration(&self, key: &'static str) -> Result<Option<Duration>> {
        self.parsed(
            key,
            unit_parsing::DURATION,
            ExpectedConfigType::Text,
            unit_parsing::duration,
        )
    }

    /// Reads `retention_period`.
    pub fn retention(&self) -> Result<Option<EventRetention>> {
        if self.has_value("audit_retention_period") {
            self.context.note(
                self.line_of("audit_retention_period"),
                "`audit_retention_period` has no effect, here or in an auth server; use `retention_period`",
            );
        }
        if self.is("retention_period", 0) {
            return Ok(EventRetention::parse("0"));
        }
        self.parsed(
            "retention_period",
            "a duration such as 8760h or 7y, or `forever`",
            ExpectedConfigType::Text,
            EventRetention::parse,
        )
    }

    /// Reads one of the words in `words`, in upper or lower case. Returns the value that `words` gives for the word.
    pub fn choice<T: Copy>(&self, key: &'static str, words: &[(&str, T)]) -> Result<Option<T>> {
        self.record(
            key,
            ExpectedConfigType::Choice(words.iter().map(|(word, _)| (*word).to_owned()).collect()),
        );
        let expected = || {
            format!(
                "one of {}",
                words
                    .iter()
                    .map(|(word, _)| *word)
                    .collect::<Vec<_>>()
                    .join(", ")
            )
        };
        let given = match self.node(key) {
            None => return Ok(None),
            Some(YamlNode {
                value: YamlValue::Text(text),
                ..
            }) => self.expand(key, text)?,
            // YAML reads `on` and `off` as booleans, but `sync: OFF` means the word.
            Some(YamlNode {
                value: YamlValue::Bool(value),
                ..
            }) => if *value { "on" } else { "off" }.to_owned(),
            Some(node) => return Err(self.mistyped(key, &expected(), node)),
        };
        let found = words
            .iter()
            .find(|(word, _)| word.eq_ignore_ascii_case(&given));
        found
            .map(|(_, value)| Some(*value))
            .ok_or_else(|| self.wrong(key, format!("must be {}", expected())))
    }

    /// Reads a list of texts. A single text counts as a list of one.
    pub fn texts(&self, key: &'static str) -> Result<Option<Vec<String>>> {
        self.record(key, ExpectedConfigType::Texts);
        const EXPECTED: &str = "a list of texts";
        let nodes = match self.node(key) {
            None => return Ok(None),
            Some(
                node @ YamlNode {
                    value: YamlValue::Text(_),
                    ..
                },
            ) => std::slice::from_ref(node),
            Some(YamlNode {
                value: YamlValue::List(nodes),
                ..
            }) => nodes,
            Some(node) => return Err(self.mistyped(key, EXPECTED, node)),
        };
        let mut texts = Vec::with_capacity(nodes.len());
        for node in nodes {
            let YamlValue::Text(text) = &node.value else {
                let what = format!(
                    "`{key}`{} must be {EXPECTED}, but its list contains {}",
                    self.location,
                    node.value.name()
                );
                return Err(self.context.error(node.line, what));
            };
            texts.push(self.expand(key, text)?);
        }
        Ok(Some(texts))
    }

    /// Reads a text, a whole number or a boolean. Replaces each `${…}` in a text.
    pub fn scalar(&self, key: &'static str) -> Result<Option<ConfigScalar>> {
        [
            ExpectedConfigType::Text,
            ExpectedConfigType::Boolean,
            ExpectedConfigType::Integer,
        ]
        .into_iter()
        .for_each(|one| self.record(key, one));
        match self.node(key) {
            None => Ok(None),
            Some(YamlNode {
                value: YamlValue::Text(text),
                ..
            }) => self.expand(key, text).map(ConfigScalar::Text).map(Some),
            Some(YamlNode {
                value: YamlValue::Bool(value),
                ..
            }) => Ok(Some(ConfigScalar::Bool(*value))),
            Some(YamlNode {
                value: YamlValue::Int(value),
                ..
            }) => Ok(Some(ConfigScalar::Int(*value))),
            Some(node) => Err(self.mistyped(key, "text, a whole number, true or false", node)),
        }
    }

    /// Whether the value of `key` is a list.
    pub fn is_list(&self, key: &'static str) -> bool {
        matches!(
            self.node(key),
            Some(YamlNode {
                value: YamlValue::List(_),
                ..
            })
        )
    }

    /// Returns whether a key has a value, here or in the defaults. An empty list does not count.
    pub fn has_value(&self, key: &'static str) -> bool {
        match self.node(key).map(|node| &node.value) {
            None => false,
            Some(YamlValue::List(nodes)) => !nodes.is_empty(),
            Some(_) => true,
        }
    }

    /// Reads a list of sections. A single section counts as a list of one.
    pub fn sections(&self, key: &'static str) -> Result<Option<Vec<ConfigSection<'a>>>> {
        self.record(key, ExpectedConfigType::Sections);
        let nodes = match self.node(key) {
            None => return Ok(None),
            Some(
                node @ YamlNode {
                    value: YamlValue::Map(_),
                    ..
                },
            ) => std::slice::from_ref(node),
            Some(YamlNode {
                value: YamlValue::List(nodes),
                ..
            }) => nodes,
            Some(node) => return Err(self.mistyped(key, "a list of maps", node)),
        };
        nodes
            .iter()
            .map(|node| ConfigSection::new(self.context, key, node))
            .collect::<Result<_>>()
            .map(Some)
    }

    /// Reads a section inside this one.
    pub fn section(&self, key: &'static str) -> Result<Option<ConfigSection<'a>>> {
        self.record(key, ExpectedConfigType::Section);
        self.node(key)
            .map(|node| ConfigSection::new(self.context, key, node))
            .transpose()
    }

    /// Marks `keys` as known without reading them. Use it for keys that only the cluster needs.
    pub fn accept(&self, keys: &[&'static str]) {
        for key in keys {
            self.node(key);
        }
    }

    /// Accepts the keys whose only job is to hold a YAML anchor for the rest of `text`.
    pub fn accept_anchors(&self, text: &str) {
        let lines: Vec<_> = text.lines().collect();
        for entry in &self.entries {
            let line = usize::try_from(entry.key.line)
                .ok()
                .and_then(|line| lines.get(line.checked_sub(1)?));
            let value = line.and_then(|line| line.strip_prefix(&entry.key.name)?.strip_prefix(':'));
            if entry.key.name.starts_with("x-")
                || value.is_some_and(|value| value.trim_start().starts_with('&'))
            {
                entry.used.set(true);
            }
        }
    }

    /// Whether the unknown key of `entry` can be ignored as Teleport does. It cannot if it resembles a `known` one, or may
    /// be the rest of a value: the user would then rely on a setting that has no effect.
    fn is_harmless(&self, entry: &ConfigEntry<'_>, known: &[&str]) -> bool {
        let name = &entry.key.name.to_lowercase();
        let resembles = |key: &&str| {
            strsim::levenshtein(name, key) <= 2
                || key.contains(name)
                || key.len() > 3 && name.contains(key)
        };
        self.context.is_teleports_format.get()
            && shown(name) == name
            && !matches!(entry.node.value, YamlValue::Null)
            && !self
                .entries
                .iter()
                .any(|one| one.is_secret.get() && one.node.line == entry.key.line)
            && !known.iter().any(resembles)
    }

    /// Fails if the section has a key that no code has requested.
    pub fn finish(self) -> Result<()> {
        let mut known = self.requested.take();
        known.sort_unstable();
        known.dedup();
        for entry in self.entries.iter().filter(|entry| !entry.used.get()) {
            if self.is_harmless(entry, &known) {
                let what = format!(
                    "the unknown key `{}`{} is ignored",
                    entry.key.name, self.location
                );
                self.context.note(entry.key.line, what);
                entry.used.set(true);
            }
        }
        let Some(entry) = self.entries.iter().find(|entry| !entry.used.get()) else {
            return Ok(());
        };
        let name = shown(&entry.key.name);
        // In `{ password: ab,cd }`, YAML reads the rest of the password as a key.
        let mut before = self
            .entries
            .iter()
            .take_while(|one| one.used.get())
            .filter(|one| one.node.line == entry.key.line);
        let last = before.clone().last().filter(|_| !known.contains(&name));
        if let Some(last) = last
            && (matches!(entry.node.value, YamlValue::Null)
                || before.any(|one| one.is_secret.get()))
        {
            let what = format!(
                "unknown key after `{}`{}; put a value with a comma in quotes; known keys are {}",
                last.key.name,
                self.location,
                known.join(", ")
            );
            return Err(self.context.error(entry.key.line, what));
        }
        if name != entry.key.name {
            return Err(self.context.error(
                entry.key.line,
                format!("`{name}`{} {MISSING_SPACE}", self.location),
            ));
        }
        let near = known
            .iter()
            .map(|key| (strsim::levenshtein(name, key), *key))
            .min()
            .filter(|(far, _)| *far <= 2);
        let hint = match near {
            Some((_, key)) => format!("did you mean `{key}`?"),
            None => format!("known keys are {}", known.join(", ")),
        };
        Err(self.context.error(
            entry.key.line,
            format!("unknown key `{name}`{}; {hint}", self.location),
        ))
    }
}

const TEXT: &str = "text";

/// The end of the error message for a malformed key, such as `key:value` without a space after the colon.
const MISSING_SPACE: &str =
    "is not followed by a colon and a space, so YAML reads its value as part of the key";

/// A single value: not a list and not a map.
pub enum ConfigScalar {
    /// A string.
    Text(String),
    /// `true` or `false`.
    Bool(bool),
    /// A whole number.
    Int(i128),
}

impl ConfigScalar {
    /// Returns the value as JSON.
    pub fn json(&self) -> String {
        match self {
            Self::Text(text) => serde_json::Value::from(text.as_str()).to_string(),
            Self::Bool(value) => value.to_string(),
            Self::Int(value) => value.to_string(),
        }
    }
}
