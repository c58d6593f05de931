//! The change freeze of Teleport's guide for disasters: a lock on each role that may change the cluster.

use serde_json::Value;

/// The message of the locks, by which they are found again.
const MESSAGE: &str = "change freeze after a failover";
/// What ordinary users write while they work. A lock on their roles would keep everybody out.
const EVERYDAY: [&str; 10] = [
    "access_request",
    "assistant",
    "beam",
    "connection_diagnostic",
    "delegation_session",
    "event",
    "session",
    "session_tracker",
    "ssh_session",
    "usage_event",
];

/// A role that may change the cluster.
#[derive(Clone, Debug)]
pub struct TeleportWriterRole {
    /// The role's name.
    pub name: String,
    /// Whether the role may remove locks.
    pub may_unlock: bool,
}

impl TeleportWriterRole {
    /// Reads the resource of a role. Returns `None` if it may only read.
    pub(crate) fn of(role: &Value) -> Option<Self> {
        let has = |list: &Value, is: fn(&str) -> bool| {
            list.as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .any(|one| one == "*" || is(one))
        };
        let rules = role["spec"]["allow"]["rules"].as_array()?;
        let may = |verb, resource| {
            rules
                .iter()
                .any(|rule| has(&rule["verbs"], verb) && has(&rule["resources"], resource))
        };
        let writes = may(
            |verb| ["create", "update", "delete", "rotate"].contains(&verb),
            |kind| !EVERYDAY.contains(&kind),
        );
        let name = role["metadata"]["name"]
            .as_str()
            .filter(|_| writes)?
            .to_owned();
        Some(Self {
            name,
            may_unlock: may(|verb| verb == "delete", |kind| kind == "lock"),
        })
    }

    /// Returns the shell command that locks the role.
    pub fn lock(&self) -> String {
        format!(
            "tctl lock --role={} --message='{MESSAGE}'",
            shell_word(&self.name)
        )
    }
}

/// Returns the shell command that removes the locks of [`TeleportWriterRole::lock`], and no other.
pub fn unlock() -> String {
    let filter =
        format!(r#".[] | select(.spec.message == "{MESSAGE}") | "lock/" + .metadata.name"#);
    format!("tctl get locks --format=json | jq -r '{filter}' | xargs -rn1 tctl rm")
}

/// Quotes `text` for a command that an operator pastes into a shell.
pub fn shell_word(text: &str) -> String {
    if !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_./@:=".contains(c))
    {
        return text.to_owned();
    }
    format!(
        "'{}'",
        text.replace(char::is_control, "?").replace('\'', r"'\''")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_role_that_only_writes_its_own_beams_is_not_frozen() {
        let role = |kind| json!({"metadata": {"name": "r"}, "spec": {"allow": {"rules": [{"resources": [kind], "verbs": ["*"]}]}}});
        assert!(TeleportWriterRole::of(&role("beam")).is_none());
        assert!(TeleportWriterRole::of(&role("beams_config")).is_some());
    }
}
