//! Replaces or removes a field of a JSON text, and changes nothing else in it.
//!
//! The text is parsed only along the path to the field. All other parts keep their bytes, so numbers keep their digits
//! and members their order. JSON readers differ in how they match names. So this module changes every object member
//! that any reader might take for the field:
//!
//! - A name with escapes is compared in its decoded form.
//! - Upper and lower case (of ASCII) are equal, as in Teleport's own reader.
//! - A member that occurs twice is replaced twice.
//! - A path applies to each element of a list.
//!
//! A text that is not one complete JSON value is refused, so that no value bypasses the masking. Pure.

use std::borrow::Cow;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// LIMIT: levels of objects and lists along a path. Teleport's resources have fewer than ten. Without the limit, a text
/// full of brackets could exhaust the stack.
const DEPTH_MAX: usize = 128;

/// The text is not one JSON value, or is nested too deeply. This error never quotes the text, which may be secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NotJson;

/// Appends `text` to `out`, with the field at `path` set to the JSON text `with`, or removed if `with` is `None`.
/// Returns whether the field exists. If it does not, the caller must ignore the appended text.
///
/// # Errors
/// [`NotJson`], if `text` is not one complete JSON value, or is nested too deeply.
pub(crate) fn set(
    text: &[u8],
    path: &[String],
    with: Option<&str>,
    out: &mut Vec<u8>,
) -> Result<bool, NotJson> {
    let whole: &RawValue = serde_json::from_slice(text).map_err(|_| NotJson)?;
    JsonFieldSetter { with, out }.value(whole, path, DEPTH_MAX)
}

/// Sets a field to `with`, or removes it. `out` gets the new text.
struct JsonFieldSetter<'a> {
    with: Option<&'a str>,
    out: &'a mut Vec<u8>,
}

impl JsonFieldSetter<'_> {
    /// Writes `value` with the field at `path` set. `left` is how many more levels the text may have.
    fn value(&mut self, value: &RawValue, path: &[String], left: usize) -> Result<bool, NotJson> {
        let text = value.get();
        let left = left.checked_sub(1).ok_or(NotJson)?;
        let Some((name, rest)) = path.split_first() else {
            let with = self.with.unwrap_or("null");
            // Teleport cannot decode a single value where it expects a list, and writes an empty list as null.
            let new: &[&str] = match text.as_bytes().first() {
                Some(b'[') if !with.starts_with('[') => &["[", with, "]"],
                Some(b'n') if with.starts_with('"') => &[text],
                _ => &[with],
            };
            self.out.extend(new.iter().flat_map(|part| part.bytes()));
            return Ok(true);
        };
        match text.as_bytes().first() {
            Some(b'{') => self.object(
                serde_json::from_str(text).map_err(|_| NotJson)?,
                name,
                rest,
                left,
            ),
            Some(b'[') => self.list(serde_json::from_str(text).map_err(|_| NotJson)?, path, left),
            _ => {
                self.out.extend_from_slice(text.as_bytes());
                Ok(false)
            }
        }
    }

    fn object(
        &mut self,
        members: JsonMembers<'_>,
        name: &str,
        rest: &[String],
        left: usize,
    ) -> Result<bool, NotJson> {
        let mut found = false;
        let mut first = true;
        self.out.push(b'{');
        for (key, value) in members.0 {
            let meant = key.eq_ignore_ascii_case(name);
            if meant && rest.is_empty() && self.with.is_none() {
                found = true;
                continue;
            }
            if !std::mem::take(&mut first) {
                self.out.push(b',');
            }
            serde_json::to_writer(&mut *self.out, &key).map_err(|_| NotJson)?;
            self.out.push(b':');
            if meant {
                found |= self.value(value, rest, left)?;
            } else {
                self.out.extend_from_slice(value.get().as_bytes());
            }
        }
        self.out.push(b'}');
        Ok(found)
    }

    fn list(
        &mut self,
        elements: Vec<&RawValue>,
        path: &[String],
        left: usize,
    ) -> Result<bool, NotJson> {
        let mut found = false;
        self.out.push(b'[');
        for (index, element) in elements.into_iter().enumerate() {
            if index > 0 {
                self.out.push(b',');
            }
            found |= self.value(element, path, left)?;
        }
        self.out.push(b']');
        Ok(found)
    }
}

/// The members of an object in their order, including duplicates.
struct JsonMembers<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for JsonMembers<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(JsonMembersVisitor)
    }
}

struct JsonMembersVisitor;

impl<'de> Visitor<'de> for JsonMembersVisitor {
    type Value = JsonMembers<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some((name, value)) = map.next_entry::<JsonMemberName<'de>, &'de RawValue>()? {
            members.push((name.0, value));
        }
        Ok(JsonMembers(members))
    }
}

/// A member's name. Borrowed from the text if it has no escapes.
#[derive(Deserialize)]
#[serde(transparent)]
struct JsonMemberName<'a>(#[serde(borrow)] Cow<'a, str>);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn path(text: &str) -> Vec<String> {
        text.split('.').map(str::to_owned).collect()
    }

    fn done(text: &str, at: &str, with: Option<&str>) -> (bool, String) {
        let mut out = Vec::new();
        let found = set(text.as_bytes(), &path(at), with, &mut out).unwrap();
        (found, String::from_utf8(out).unwrap())
    }

    #[test]
    fn changing_a_field_keeps_the_text_of_other_values() {
        let text = r#"{"b":1.50,"spec":{"x":12345678901234567890123,"secret":{"a":[1]},"z":null},"a":"\u00e9"}"#;
        let replaced = r#"{"b":1.50,"spec":{"x":12345678901234567890123,"secret":"no","z":null},"a":"\u00e9"}"#;
        assert_eq!(
            done(text, "spec.secret", Some("\"no\"")),
            (true, replaced.to_owned())
        );
        let removed = r#"{"b":1.50,"spec":{"x":12345678901234567890123,"z":null},"a":"\u00e9"}"#;
        assert_eq!(done(text, "spec.secret", None), (true, removed.to_owned()));
        assert_eq!(
            done(r#"{"secret":1}"#, "secret", None),
            (true, "{}".to_owned())
        );
        assert_eq!(
            done(r#" {"secret" : 1 , "a" : 2} "#, "secret", None),
            (true, r#"{"a":2}"#.to_owned())
        );
    }

    #[test]
    fn every_spelling_of_a_field_is_changed() {
        let twice = r#"{"secret":"x","a":1,"secret":"y"}"#;
        assert_eq!(done(twice, "secret", None).1, r#"{"a":1}"#);
        assert_eq!(
            done(twice, "secret", Some("0")).1,
            r#"{"secret":0,"a":1,"secret":0}"#
        );
        assert_eq!(
            done(r#"{"sec\u0072et":"x"}"#, "secret", None),
            (true, "{}".to_owned())
        );
        assert_eq!(
            done(r#"{"Secret":"x"}"#, "secret", None),
            (true, "{}".to_owned())
        );
        let nested =
            r#"{"spec":[{"keys":[{"private":"x","public":1}]},{"keys":{"private":"y"}},3]}"#;
        assert_eq!(
            done(nested, "spec.keys.private", None).1,
            r#"{"spec":[{"keys":[{"public":1}]},{"keys":{}},3]}"#
        );
    }

    #[test]
    fn missing_field_changes_nothing() {
        for text in [
            r#"{"a":1}"#,
            "[]",
            "3",
            r#""secret""#,
            r#"{"spec":"secret"}"#,
        ] {
            assert!(!done(text, "spec.secret", None).0, "{text}");
        }
    }

    #[test]
    fn text_that_is_not_one_json_value_is_refused() {
        let texts: [&[u8]; 8] = [
            b"",
            b"$2a$10$abc",
            b"{\"a\":1",
            b"{\"a\":1} {}",
            b"{\"a\":\xff}",
            b"{'a':1}",
            b"{\"a\":1}\0",
            b"nul",
        ];
        for text in texts {
            assert_eq!(
                set(text, &path("a"), None, &mut Vec::new()),
                Err(NotJson),
                "{text:?}"
            );
        }
        let deep = "[".repeat(100_000) + &"]".repeat(100_000);
        assert_eq!(
            set(deep.as_bytes(), &path("a"), None, &mut Vec::new()),
            Err(NotJson)
        );
        // Text outside the path is checked, too.
        assert_eq!(
            set(br#"{"a":1,"b":[1,}"#, &path("a"), None, &mut Vec::new()),
            Err(NotJson)
        );
    }

    fn documents() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(json!(null)),
            any::<i64>().prop_map(|n| json!(n)),
            "[a-z\"\\\\é]{0,6}".prop_map(|s| json!(s))
        ];
        leaf.prop_recursive(4, 30, 4, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
                proptest::collection::btree_map("[abS]|secret", inner, 0..4)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    fn plain(value: &mut Value, path: &[String], with: Option<&Value>) {
        match value {
            Value::Array(all) => all.iter_mut().for_each(|each| plain(each, path, with)),
            Value::Object(map) => match (path, with) {
                ([name], None) => drop(map.remove(name)),
                ([name], Some(with)) if map.contains_key(name) => {
                    drop(map.insert(name.clone(), with.clone()))
                }
                ([name, rest @ ..], _) => {
                    if let Some(inner) = map.get_mut(name).filter(|_| !rest.is_empty()) {
                        plain(inner, rest, with);
                    }
                }
                ([], _) => {}
            },
            _ => {}
        }
    }

    proptest! {
        /// Compares with the simple method: parse, change, print.
        #[test]
        fn result_equals_a_change_of_the_parsed_value(document in documents(), deep: bool, remove: bool) {
            let path = path(if deep { "a.secret" } else { "secret" });
            let with = (!remove).then_some("[7]");
            let mut out = Vec::new();
            let text = document.to_string();
            let found = set(text.as_bytes(), &path, with, &mut out).unwrap();
            let mut wanted = document.clone();
            plain(&mut wanted, &path, with.map(|_| json!([7])).as_ref());
            if found {
                prop_assert_eq!(serde_json::from_slice::<Value>(&out).unwrap(), wanted);
            } else {
                prop_assert_eq!(document, wanted);
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            // The result does not matter; it must not panic.
            prop_assert!(set(&bytes, &path("a.b"), Some("1"), &mut Vec::new()) != Ok(true) || bytes.len() > 8);
        }
    }
}
