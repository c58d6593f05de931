//! Names a cluster's items as `tctl` does, such as `role/dev`, and says which may be printed. Pure.
//!
//! The key alone decides, because a deletion has no value. The keys are those of Teleport's `lib/services/local`. Of
//! an item that is not listed here, both key and value count as secrets.

use driftless_core::convert::Bodies;
use driftless_core::convert::columns::text;
use driftless_core::model::{Row, key_digest, shown};

/// What may be a credential in a kind of resource.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Secret {
    Nothing,
    Value,
    NameAndValue,
}

/// Each kind with its key, in which `*` stands for the name.
const KINDS: &[(&str, &str, Secret)] = &[
    ("access_list", "/access_list/*", Secret::Nothing),
    (
        "access_list_member",
        "/access_list_member/*",
        Secret::Nothing,
    ),
    (
        "access_request",
        "/access_requests/*/params",
        Secret::Nothing,
    ),
    // An application may have credentials in the headers that it rewrites. Its server's heartbeat repeats them.
    ("app", "/applications/*", Secret::Value),
    ("app_server", "/appServers/default/*", Secret::Value),
    ("auth_server", "/authservers/*", Secret::Nothing),
    ("cert_authority", "/authorities/*", Secret::Value),
    (
        "cluster_audit_config",
        "/cluster_configuration/audit",
        Secret::Value,
    ),
    (
        "cluster_auth_preference",
        "/authentication/preference/general",
        Secret::Nothing,
    ),
    (
        "cluster_maintenance_config",
        "/cluster_configuration/maintenance",
        Secret::Nothing,
    ),
    (
        "cluster_name",
        "/cluster_configuration/name",
        Secret::Nothing,
    ),
    (
        "cluster_networking_config",
        "/cluster_configuration/networking",
        Secret::Nothing,
    ),
    ("db", "/db/*", Secret::Value),
    ("db_server", "/databaseServers/default/*", Secret::Value),
    (
        "github",
        "/web/connectors/github/connectors/*",
        Secret::Value,
    ),
    (
        "installer",
        "/cluster_configuration/scripts/installer/*",
        Secret::Value,
    ),
    ("integration", "/integrations/*", Secret::Value),
    ("kube_cluster", "/kubernetes/*", Secret::Value),
    ("kube_server", "/kubeServers/*", Secret::Value),
    ("lock", "/locks/*", Secret::Nothing),
    ("namespace", "/namespaces/*/params", Secret::Nothing),
    (
        "network_restrictions",
        "/restrictions/network",
        Secret::Nothing,
    ),
    ("node", "/nodes/default/*", Secret::Nothing),
    ("oidc", "/web/connectors/oidc/connectors/*", Secret::Value),
    ("okta_import_rule", "/okta_import_rule/*", Secret::Nothing),
    ("proxy", "/proxies/*", Secret::Nothing),
    ("remote_cluster", "/remoteClusters/*", Secret::Nothing),
    ("role", "/roles/*/params", Secret::Nothing),
    ("saml", "/web/connectors/saml/connectors/*", Secret::Value),
    (
        "saml_idp_service_provider",
        "/saml_idp_service_provider/*",
        Secret::Value,
    ),
    (
        "session_recording_config",
        "/cluster_configuration/session_recording",
        Secret::Nothing,
    ),
    (
        "static_tokens",
        "/cluster_configuration/static_tokens",
        Secret::Value,
    ),
    ("token", "/tokens/*", Secret::NameAndValue),
    ("trusted_cluster", "/trustedclusters/*", Secret::Value),
    ("ui_config", "/cluster_configuration/ui", Secret::Nothing),
    ("user", "/web/users/*/params", Secret::Nothing),
    ("user_token", "/usertoken/*/params", Secret::NameAndValue),
    ("web_session", "/web/sessions/*", Secret::NameAndValue),
    ("web_token", "/web/tokens/*", Secret::NameAndValue),
    ("windows_desktop", "/windowsDesktop/*", Secret::Nothing),
];

/// Returns the kinds that have names.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|(kind, ..)| *kind)
}

/// Returns the kind of the resource under `key`, its name unless a cluster has only one, and what is secret in it.
fn parse(key: &[u8]) -> Option<(&'static str, Option<&str>, Secret)> {
    let key = std::str::from_utf8(key).ok()?;
    KINDS.iter().find_map(|&(kind, pattern, secret)| {
        let Some((prefix, suffix)) = pattern.split_once('*') else {
            return (key == pattern).then_some((kind, None, secret));
        };
        let name = key.strip_prefix(prefix)?.strip_suffix(suffix)?;
        // A user's credentials are below the name.
        (kind != "user" || !name.contains('/')).then_some((kind, Some(name), secret))
    })
}

/// Returns `kind/name` for a resource, and the key for any other item. Unless `with_secrets` is set, a hash replaces
/// what may be a credential.
pub fn name(key: &[u8], with_secrets: bool) -> String {
    match parse(key) {
        Some((kind, None, _)) => kind.to_owned(),
        Some((kind, _, Secret::NameAndValue)) if !with_secrets => {
            format!("{kind}/#{}", key_digest(key))
        }
        Some((kind, Some(name), _)) => format!("{kind}/{name}"),
        None if with_secrets => text(key).as_str().unwrap_or_default().to_owned(),
        None => match String::from_utf8_lossy(key).split('/').collect::<Vec<_>>()[..] {
            ["", "web", "users", user, "pwd"] => format!("/web/users/{user}/pwd"),
            ["", "web", "users", user, "mfa", _] => {
                format!("/web/users/{user}/mfa/… #{}", key_digest(key))
            }
            _ => shown("", key),
        },
    }
}

/// Returns whether `row` has the key of a resource, but a value that is no JSON object, as after an encryption.
pub(crate) fn is_garbled(row: Row<'_>, bodies: &dyn Bodies) -> bool {
    let is_object = |value: &[u8]| matches!(value.trim_ascii(), [b'{', .., b'}']);
    !bodies
        .value(row)
        .is_ok_and(|value| value.as_deref().is_none_or(is_object))
        && parse(row.key).is_some()
}

/// Returns whether the value under `key` is known to hold no credential.
pub fn is_public(key: &[u8]) -> bool {
    matches!(parse(key), Some((_, _, Secret::Nothing)))
}
