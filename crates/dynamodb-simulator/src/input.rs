//! Reads the parameters of a request. If a parameter is wrong, the error is the service's own.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json};

use crate::error::{Error, ExceptionKind, Result};
use crate::expression::ExpressionPlaceholders;
use crate::wire;

/// The parameters of a call, or of a part of it. A parameter of the wrong type is an error.
#[derive(Clone, Copy, Debug)]
pub struct CallParameters<'a>(&'a Map<String, Json>);

/// Older parameters, which expressions have replaced.
const LEGACY: &[&str] = &[
    "Expected",
    "AttributeUpdates",
    "AttributesToGet",
    "KeyConditions",
    "QueryFilter",
    "ScanFilter",
    "ConditionalOperator",
];

impl<'a> CallParameters<'a> {
    /// Reads the parameters in `json`.
    ///
    /// # Errors
    /// If `json` is not an object, or if it has a legacy parameter.
    pub fn new(json: &'a Json) -> Result<Self> {
        let map = wire::object(json)?;
        if let Some(name) = LEGACY.iter().find(|name| map.contains_key(**name)) {
            return Err(Error::invalid(format!(
                "the simulator does not take the legacy parameter {name}; use expressions"
            )));
        }
        Ok(Self(map))
    }

    /// Returns a parameter's JSON unchanged; `None` if it is absent or null.
    pub fn json(&self, name: &str) -> Option<&'a Json> {
        self.0.get(name).filter(|json| !json.is_null())
    }

    /// Returns a parameter that must be present.
    pub fn required(&self, name: &str) -> Result<&'a Json> {
        self.json(name)
            .ok_or_else(|| Error::constraint(name, "null", "not be null"))
    }

    /// Returns a text; `None` if it is absent.
    pub fn text(&self, name: &str) -> Result<Option<&'a str>> {
        self.json(name)
            .map(|json| json.as_str().ok_or_else(|| wrong(name, "a string")))
            .transpose()
    }

    /// Returns a text that must be present.
    pub fn required_text(&self, name: &str) -> Result<&'a str> {
        self.required(name)?
            .as_str()
            .ok_or_else(|| wrong(name, "a string"))
    }

    /// Returns a boolean; false if it is absent.
    pub fn flag(&self, name: &str) -> Result<bool> {
        self.json(name).map_or(Ok(false), |json| {
            json.as_bool().ok_or_else(|| wrong(name, "a boolean"))
        })
    }

    /// Returns a number from `low` to `high`; `None` if it is absent.
    pub fn number(&self, name: &str, low: u64, high: u64) -> Result<Option<u64>> {
        let Some(json) = self.json(name) else {
            return Ok(None);
        };
        let out = |side: &str, bound: u64| {
            Error::constraint(
                name,
                &format!("'{json}'"),
                &format!("have value {side} than or equal to {bound}"),
            )
        };
        let number = json.as_i64().ok_or_else(|| wrong(name, "an integer"))?;
        match u64::try_from(number) {
            Ok(number) if number > high => Err(out("less", high)),
            Ok(number) if number >= low => Ok(Some(number)),
            _ => Err(out("greater", low)),
        }
    }

    /// Returns a list; an empty one if it is absent.
    pub fn list(&self, name: &str) -> Result<&'a [Json]> {
        match self.json(name) {
            Some(json) => json
                .as_array()
                .map(Vec::as_slice)
                .ok_or_else(|| wrong(name, "a list")),
            None => Ok(&[]),
        }
    }

    /// Returns a map; `None` if it is absent.
    pub fn map(&self, name: &str) -> Result<Option<&'a Map<String, Json>>> {
        self.json(name)
            .map(|json| json.as_object().ok_or_else(|| wrong(name, "an object")))
            .transpose()
    }

    /// Returns a parameter that has parameters of its own; `None` if it is absent.
    pub fn part(&self, name: &str) -> Result<Option<Self>> {
        self.json(name).map(Self::new).transpose()
    }

    /// Reads `ExpressionAttributeNames` and `ExpressionAttributeValues`.
    pub fn names(&self) -> Result<ExpressionPlaceholders> {
        let mut names = BTreeMap::new();
        for (key, name) in self.map("ExpressionAttributeNames")?.into_iter().flatten() {
            let name = name
                .as_str()
                .ok_or_else(|| wrong("ExpressionAttributeNames", "a map of strings"))?;
            names.insert(key.clone(), name.to_owned());
        }
        let mut values = BTreeMap::new();
        for (key, value) in self.map("ExpressionAttributeValues")?.into_iter().flatten() {
            let value = wire::value(value).map_err(|error| Error {
                message: format!(
                    "ExpressionAttributeValues contains invalid value: {} for key {key}",
                    error.message
                ),
                ..error
            })?;
            values.insert(key.clone(), value);
        }
        Ok(ExpressionPlaceholders::new(names, values))
    }
}

fn wrong(name: &str, expected: &str) -> Error {
    Error::new(
        ExceptionKind::Serialization,
        format!("Unexpected value type in payload: {name} must be {expected}"),
    )
}
