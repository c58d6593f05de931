//! An event of a cluster's audit log, in the form that all backends share.

use serde_json::{Map, Value};
use uuid::Uuid;

use crate::model::UnixMicros;

/// An audit event. It has no `Debug`, because its fields may hold secrets.
#[derive(Clone)]
pub struct AuditEvent {
    /// When the event happened.
    pub time: UnixMicros,
    /// Identifies the event, together with `time`. Every copy of the event has the same id, in every backend.
    pub id: Uuid,
    /// The event's type, such as `user.login`.
    pub kind: String,
    /// The id of the session under which the backend stores the event; `None` for an event outside a session.
    pub session: Option<String>,
    /// The event's fields.
    pub fields: Map<String, Value>,
    /// The fields as JSON text, if the backend stores that text.
    pub text: Option<String>,
    /// The time from which the event's retention period counts.
    pub created: UnixMicros,
    /// When the event expires; `None` if the backend does not store that.
    pub expires: Option<UnixMicros>,
}

impl AuditEvent {
    /// Returns the session id in the event's fields.
    pub fn sid(fields: &Map<String, Value>) -> Option<&str> {
        fields.get("sid")?.as_str().filter(|sid| !sid.is_empty())
    }

    /// Returns the time of an event for which a backend stores a whole `second`. If the event's own field `time` lies in
    /// that second, returns that more precise time.
    pub fn time_within(fields: &Map<String, Value>, second: UnixMicros) -> UnixMicros {
        let time = fields
            .get("time")
            .and_then(|time| time.as_str()?.parse::<jiff::Timestamp>().ok());
        let is_within = |time: &UnixMicros| time.div_euclid(1_000_000) == second / 1_000_000;
        time.map(jiff::Timestamp::as_microsecond)
            .filter(is_within)
            .unwrap_or(second)
    }

    /// Returns whether both are the same event. Ignores their retention, because each backend has its own.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.time, self.id, &self.kind, &self.session)
            == (other.time, other.id, &other.kind, &other.session)
            && same_members(&self.fields, &other.fields)
    }
}

fn same_members(one: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    one.len() == other.len()
        && one
            .iter()
            .all(|(name, one)| other.get(name).is_some_and(|other| same(one, other)))
}

/// Compares two JSON values. `1.0` equals `1`, because some backends do not tell them apart.
fn same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) if one.is_f64() || other.is_f64() => {
            one.as_f64() == other.as_f64()
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| same(one, other))
        }
        (Value::Object(one), Value::Object(other)) => same_members(one, other),
        _ => one == other,
    }
}
