//! Converts attribute values between the protocol's JSON and [`SimulatedValue`].
//!
//! Values that the protocol does not allow are refused here, so that the other modules never see them: a value with two
//! types, an empty set, too many levels of nesting. Sets come back sorted, because they have no order.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value as Json, json};

use crate::error::{CancellationReason, Error, ExceptionKind, Result};
use crate::number::DecimalNumber;
use crate::value::{AttributeMap, SimulatedValue};

/// LIMIT: levels of nested values, as documented. A list in a list is on the second level, its elements on the third.
const DEPTH: usize = 32;

/// Reads an item of a request.
pub fn item(json: &Json) -> Result<AttributeMap> {
    members(object(json)?, 0)
}

/// Reads a value of a request.
pub fn value(json: &Json) -> Result<SimulatedValue> {
    nested(json, 0)
}

/// Converts an item to the JSON of an answer.
pub fn item_json(item: &AttributeMap) -> Json {
    Json::Object(
        item.iter()
            .map(|(name, value)| (name.clone(), value_json(value)))
            .collect(),
    )
}

/// Converts a value to the JSON of an answer.
pub fn value_json(value: &SimulatedValue) -> Json {
    match value {
        SimulatedValue::S(text) => json!({ "S": text }),
        SimulatedValue::N(number) => json!({ "N": number.to_string() }),
        SimulatedValue::B(bytes) => json!({ "B": BASE64.encode(bytes) }),
        SimulatedValue::Bool(truth) => json!({ "BOOL": truth }),
        SimulatedValue::Null => json!({ "NULL": true }),
        SimulatedValue::Ss(set) => json!({ "SS": set }),
        SimulatedValue::Ns(set) => {
            json!({ "NS": set.iter().map(DecimalNumber::to_string).collect::<Vec<_>>() })
        }
        SimulatedValue::Bs(set) => {
            json!({ "BS": set.iter().map(|bytes| BASE64.encode(bytes)).collect::<Vec<_>>() })
        }
        SimulatedValue::L(list) => json!({ "L": list.iter().map(value_json).collect::<Vec<_>>() }),
        SimulatedValue::M(map) => json!({ "M": item_json(map) }),
    }
}

/// Creates an object from its members, without those that are `None`.
pub fn present<const N: usize>(members: [(&str, Option<Json>); N]) -> Json {
    members
        .into_iter()
        .filter_map(|(name, json)| Some((name, json?)))
        .collect()
}

fn serialization(message: &str) -> Error {
    Error::new(ExceptionKind::Serialization, message)
}

/// Returns the members of an object. Fails for any other JSON.
pub fn object(json: &Json) -> Result<&Map<String, Json>> {
    json.as_object()
        .ok_or_else(|| serialization("Unexpected value type in payload: an object was expected"))
}

fn text(json: &Json) -> Result<&str> {
    json.as_str()
        .ok_or_else(|| serialization("Unexpected value type in payload: a string was expected"))
}

fn list(json: &Json) -> Result<&Vec<Json>> {
    json.as_array()
        .ok_or_else(|| serialization("Unexpected value type in payload: a list was expected"))
}

fn members(map: &Map<String, Json>, depth: usize) -> Result<AttributeMap> {
    map.iter()
        .map(|(name, json)| Ok((name.clone(), nested(json, depth)?)))
        .collect()
}

fn number(json: &Json) -> Result<DecimalNumber> {
    let text = text(json)?;
    DecimalNumber::parse(text).map_err(|wrong| Error::invalid(wrong.sentence(text)))
}

fn bytes(json: &Json) -> Result<Vec<u8>> {
    BASE64
        .decode(text(json)?)
        .map_err(|_| serialization("Invalid base64 in a binary value"))
}

fn set<T: Ord>(json: &Json, what: &str, one: impl Fn(&Json) -> Result<T>) -> Result<BTreeSet<T>> {
    let list = list(json)?;
    if list.is_empty() {
        return Err(Error::parameter(what));
    }
    let set: BTreeSet<T> = list.iter().map(one).collect::<Result<_>>()?;
    if set.len() < list.len() {
        let shown: Vec<&str> = list.iter().filter_map(Json::as_str).collect();
        return Err(Error::parameter(format!(
            "Input collection [{}] contains duplicates.",
            shown.join(", ")
        )));
    }
    Ok(set)
}

fn nested(json: &Json, depth: usize) -> Result<SimulatedValue> {
    if depth >= DEPTH {
        return Err(Error::invalid(
            "Nesting Levels have exceeded supported limits: Attributes should have no more than 32 levels deep",
        ));
    }
    let map = object(json)?;
    let mut set_members = map.iter().filter(|(_, value)| !value.is_null());
    let Some((kind, inner)) = set_members.next() else {
        return Err(Error::invalid(
            "Supplied AttributeValue is empty, must contain exactly one of the supported datatypes",
        ));
    };
    if set_members.next().is_some() {
        return Err(Error::invalid(
            "Supplied AttributeValue has more than one datatypes set, must contain exactly one of the supported datatypes",
        ));
    }
    Ok(match kind.as_str() {
        "S" => SimulatedValue::S(text(inner)?.to_owned()),
        "N" => SimulatedValue::N(number(inner)?),
        "B" => SimulatedValue::B(bytes(inner)?),
        "BOOL" => SimulatedValue::Bool(
            inner
                .as_bool()
                .ok_or_else(|| serialization("A BOOL must be true or false"))?,
        ),
        "NULL" if inner.as_bool() == Some(true) => SimulatedValue::Null,
        "NULL" => {
            return Err(Error::parameter(
                "Null attribute value types must have the value of true",
            ));
        }
        "SS" => SimulatedValue::Ss(set(inner, "An string set  may not be empty", |one| {
            Ok(text(one)?.to_owned())
        })?),
        "NS" => SimulatedValue::Ns(set(inner, "An number set  may not be empty", number)?),
        "BS" => SimulatedValue::Bs(set(inner, "Binary sets should not be empty", bytes)?),
        "L" => SimulatedValue::L(
            list(inner)?
                .iter()
                .map(|one| nested(one, depth + 1))
                .collect::<Result<_>>()?,
        ),
        "M" => SimulatedValue::M(members(object(inner)?, depth + 1)?),
        _ => {
            return Err(Error::invalid(
                "Supplied AttributeValue is empty, must contain exactly one of the supported datatypes",
            ));
        }
    })
}

impl Error {
    /// Returns the JSON body of the response.
    pub fn body(&self) -> Json {
        // Only the error for a canceled transaction has `Message` with a capital letter.
        let word = if self.kind == ExceptionKind::TransactionCanceled {
            "Message"
        } else {
            "message"
        };
        let reason = |reason: &CancellationReason| {
            present([
                ("Code", Some(reason.code.into())),
                ("Message", reason.message.as_deref().map(Json::from)),
                ("Item", reason.item.as_ref().map(item_json)),
            ])
        };
        present([
            ("__type", Some(self.kind.wire().0.into())),
            (word, Some(self.message.as_str().into())),
            ("Item", self.item.as_ref().map(item_json)),
            (
                "CancellationReasons",
                (!self.reasons.is_empty()).then(|| self.reasons.iter().map(reason).collect()),
            ),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_survives_a_round_trip() {
        let json = json!({
            "s": {"S": ""}, "n": {"N": "-12.5"}, "b": {"B": "AAH/"}, "t": {"BOOL": false}, "z": {"NULL": true},
            "ss": {"SS": ["", "a"]}, "ns": {"NS": ["1", "2"]}, "bs": {"BS": ["", "AA=="]},
            "l": {"L": [{"N": "1"}, {"L": []}]}, "m": {"M": {"k": {"M": {}}}},
        });
        assert_eq!(item_json(&item(&json).unwrap()), json);
    }

    #[test]
    fn invalid_values_are_refused() {
        let refused = [
            json!({}),
            json!({"S": "a", "N": "1"}),
            json!({"SS": []}),
            json!({"NS": ["1", "1.0"]}),
            json!({"NULL": false}),
            json!({"N": "1e126"}),
            json!({"X": "a"}),
        ];
        for json in refused {
            assert_eq!(
                value(&json).unwrap_err().kind,
                ExceptionKind::Validation,
                "{json}"
            );
        }
        for json in [json!({"S": 1}), json!({"B": "*"}), json!("a")] {
            assert_eq!(
                value(&json).unwrap_err().kind,
                ExceptionKind::Serialization,
                "{json}"
            );
        }
    }

    #[test]
    fn nesting_beyond_32_levels_is_refused() {
        let deep =
            |levels| (0..levels).fold(json!({"NULL": true}), |inner, _| json!({"L": [inner]}));
        assert!(value(&deep(31)).is_ok());
        assert!(value(&deep(32)).is_err());
    }
}
