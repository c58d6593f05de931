//! The catalog of Teleport's kinds: where each is stored, and what driftless knows about it. Pure.
//!
//! Filters, history, pseudonyms, the brake and the review of a rewind all read this one table. Its keys are those of
//! Teleport's `lib/services/local`. Of an item that has no name here, both key and value count as secrets.

use crate::filter::classes::Class;

/// A row of the catalog.
pub(crate) struct Kind {
    /// What its keys begin with.
    pub prefix: &'static str,
    /// The class of all keys below the prefix. Without one, that of a shorter prefix holds, if any does.
    pub class: Option<Class>,
    /// Its name in `tctl`, if its items are resources.
    pub name: Option<&'static str>,
    /// The rest of a resource's key, in which `*` stands for the resource's own name.
    pattern: &'static str,
    pub secret: Secret,
    pub access: Option<Access>,
    pub personal: Option<PersonalNames>,
}

/// What may be a credential in a resource.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Secret {
    Nothing,
    Value,
    NameAndValue,
}

/// What a resource does to someone's access, for as long as it exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Grants,
    Revokes,
    /// Recordings cannot be played without it.
    Decrypts,
}

/// Which parts of a key, after its prefix, may name a person. A last name may contain `/`.
#[derive(Clone, Copy)]
pub(crate) enum PersonalNames {
    Whole,
    First,
    FirstAndRest,
}

/// The resource that is stored under a key.
pub(crate) struct ResourceKey<'k> {
    pub kind: &'static Kind,
    pub kind_name: &'static str,
    /// `None` if a cluster has only one of its kind.
    pub name: Option<&'k str>,
}

pub(crate) const USERS: &str = "/web/users/";

/// All kinds, by their prefixes. After a change of a class, raise [`crate::filter::classes::VERSION`].
pub(crate) const KINDS: &[Kind] = &[
    at(".flags/").class(Class::Migrations),
    at("/access_list/")
        .class(Class::AccessLists)
        .named("access_list", "*")
        .public()
        .personal(PersonalNames::Whole),
    at("/access_list_member/")
        .class(Class::AccessLists)
        .named("access_list_member", "*")
        .public()
        .personal(PersonalNames::FirstAndRest),
    at("/access_list_review/")
        .class(Class::AccessLists)
        .personal(PersonalNames::First),
    at("/access_request_promotions/").class(Class::Requests),
    at("/access_requests/")
        .class(Class::Requests)
        .named("access_request", "*/params")
        .public(),
    at("/appServers/")
        .class(Class::Presence)
        .named("app_server", "default/*"),
    // An application may have credentials in the headers that it rewrites. Its server's heartbeat repeats them.
    at("/applications/")
        .class(Class::Resources)
        .named("app", "*"),
    at("/apps/servers/").class(Class::Presence),
    at("/apps/sessions/").class(Class::Sessions),
    at("/authentication/preference")
        .class(Class::Settings)
        .named("cluster_auth_preference", "/general")
        .public(),
    at("/authorities/")
        .class(Class::Authorities)
        .named("cert_authority", "*"),
    at("/authservers/")
        .class(Class::Presence)
        .named("auth_server", "*")
        .public(),
    at("/auto_update_agent_plan").class(Class::Updates),
    at("/auto_update_agent_rollout").class(Class::Updates),
    at("/auto_update_config").class(Class::Updates),
    at("/auto_update_version").class(Class::Updates),
    at("/autoupdate_config").class(Class::Updates),
    at("/autoupdate_version").class(Class::Updates),
    at("/backend_info/")
        .named("backend_info", "backend-info")
        .public(),
    at("/bot_instance/").class(Class::Bots),
    at("/cluster_configuration/").class(Class::Cluster),
    at("/cluster_configuration/audit").named("cluster_audit_config", ""),
    at("/cluster_configuration/maintenance")
        .class(Class::Updates)
        .named("cluster_maintenance_config", "")
        .public(),
    at("/cluster_configuration/name")
        .named("cluster_name", "")
        .public(),
    at("/cluster_configuration/networking")
        .class(Class::Settings)
        .named("cluster_networking_config", "")
        .public(),
    at("/cluster_configuration/scripts/installer/").named("installer", "*"),
    at("/cluster_configuration/session_recording")
        .class(Class::Settings)
        .named("session_recording_config", "")
        .public(),
    at("/cluster_configuration/static_tokens")
        .class(Class::Tokens)
        .named("static_tokens", ""),
    at("/cluster_configuration/ui")
        .class(Class::Settings)
        .named("ui_config", "")
        .public(),
    at("/connection_diagnostic/").class(Class::Logins),
    at("/databaseServers/")
        .class(Class::Presence)
        .named("db_server", "default/*"),
    at("/databaseService/").class(Class::Presence),
    at("/databaseServices/").class(Class::Presence),
    at("/db/").class(Class::Resources).named("db", "*"),
    at("/devices/").class(Class::Devices),
    at("/discovery_config/").class(Class::Integrations),
    at("/dynamic_windows_desktop/").class(Class::Resources),
    at("/headless_authentication/").class(Class::Logins),
    at("/hostuser_interaction_time").class(Class::Presence),
    at("/instances/").class(Class::Presence),
    at("/integrations/")
        .class(Class::Integrations)
        .named("integration", "*"),
    at("/kubeServers/")
        .class(Class::Presence)
        .named("kube_server", "*"),
    at("/kubeServices/").class(Class::Presence),
    at("/kubernetes/")
        .class(Class::Resources)
        .named("kube_cluster", "*"),
    at("/locks/")
        .class(Class::Locks)
        .named("lock", "*")
        .public()
        .access(Access::Revokes),
    at("/migrations/").class(Class::Migrations),
    at("/namespaces/")
        .class(Class::Namespaces)
        .named("namespace", "*/params")
        .public(),
    at("/nodes/")
        .class(Class::Presence)
        .named("node", "default/*")
        .public(),
    at("/okta_import_rule/")
        .named("okta_import_rule", "*")
        .public(),
    at("/plugin_data/").class(Class::Requests),
    at("/plugin_static_credentials/").class(Class::Integrations),
    at("/plugins/").class(Class::Integrations),
    at("/proxies/")
        .class(Class::Presence)
        .named("proxy", "*")
        .public(),
    at("/recording_encryption/")
        .named("recording_encryption", "recording-encryption")
        .access(Access::Decrypts),
    at("/recording_encryption_rotated/")
        .named("rotated_key", "*")
        .access(Access::Decrypts),
    at("/relay_servers/").class(Class::Presence),
    at("/remoteClusters/")
        .class(Class::Clusters)
        .named("remote_cluster", "*")
        .public(),
    at("/restrictions/network")
        .named("network_restrictions", "")
        .public(),
    at("/reverseTunnels/").class(Class::Clusters),
    at("/roles/")
        .class(Class::Roles)
        .named("role", "*/params")
        .public(),
    at("/saml_idp/").class(Class::Sessions),
    at("/saml_idp_service_provider/").named("saml_idp_service_provider", "*"),
    at("/semaphores/").class(Class::Presence),
    at("/serverInfos/").class(Class::Presence),
    at("/session_tracker/").class(Class::Presence),
    at("/snowflake/").class(Class::Sessions),
    at("/static_host_user/").class(Class::Resources),
    at("/tokens/")
        .class(Class::Tokens)
        .named("token", "*")
        .with_secret_name()
        .access(Access::Grants),
    at("/trustedclusters/")
        .class(Class::Clusters)
        .named("trusted_cluster", "*"),
    at("/tunnelConnections/").class(Class::Presence),
    at("/user_login_state/").personal(PersonalNames::Whole),
    at("/usertoken/")
        .class(Class::Tokens)
        .named("user_token", "*/params")
        .with_secret_name()
        .access(Access::Grants),
    at("/web/connectors/").class(Class::Connectors),
    at("/web/connectors/github/connectors/").named("github", "*"),
    at("/web/connectors/oidc/connectors/").named("oidc", "*"),
    at("/web/connectors/saml/connectors/").named("saml", "*"),
    at("/web/sessions/")
        .class(Class::Sessions)
        .named("web_session", "*")
        .with_secret_name(),
    at("/web/tokens/")
        .class(Class::Sessions)
        .named("web_token", "*")
        .with_secret_name(),
    // A user's items that `OF_USERS` does not list may be secrets, so they count as passwords.
    at(USERS)
        .class(Class::Passwords)
        .named("user", "*/params")
        .public()
        .access(Access::Grants)
        .personal(PersonalNames::First),
    at("/webauthn/sessionData/").class(Class::Logins),
    at("/webauthn/users/").class(Class::Mfa),
    at("/windowsDesktop/")
        .class(Class::Resources)
        .named("windows_desktop", "*")
        .public(),
    at("/windowsDesktopServices/").class(Class::Presence),
    at("/windowsDesktops/").class(Class::Resources),
    at("/workload_identity/").class(Class::Bots),
    at("/workload_identity_x509_revocation/")
        .named("workload_identity_x509_revocation", "*")
        .public()
        .access(Access::Revokes),
];

/// The components that can follow a user's name in a key, with their classes.
pub(crate) const OF_USERS: &[(&str, Class)] = &[
    ("params", Class::Users),
    ("pwd", Class::Passwords),
    ("mfa", Class::Mfa),
    ("hotp", Class::Mfa),
    ("webauthnlocalauth", Class::Mfa),
    ("recoverycodes", Class::Mfa),
    ("webauthnsessiondata", Class::Logins),
    ("u2fchallenge", Class::Logins),
    ("attempts", Class::Logins),
    ("recoveryattempts", Class::Logins),
    ("used_totp", Class::Logins),
    ("sessions", Class::Sessions),
];

/// Returns the resource under `key`; `None` for any other item.
pub(crate) fn resource_at(key: &[u8]) -> Option<ResourceKey<'_>> {
    let key = std::str::from_utf8(key).ok()?;
    KINDS.iter().find_map(|kind| {
        let kind_name = kind.name?;
        let rest = key.strip_prefix(kind.prefix)?;
        let name = match kind.pattern.split_once('*') {
            Some((before, after)) => Some(rest.strip_prefix(before)?.strip_suffix(after)?),
            None if rest == kind.pattern => None,
            None => return None,
        };

        let is_credential = kind.prefix == USERS && name?.contains('/');
        (!is_credential).then_some(ResourceKey {
            kind,
            kind_name,
            name,
        })
    })
}

/// Begins a row.
const fn at(prefix: &'static str) -> Kind {
    Kind {
        prefix,
        class: None,
        name: None,
        pattern: "",
        secret: Secret::Value,
        access: None,
        personal: None,
    }
}

impl Kind {
    const fn class(mut self, class: Class) -> Self {
        self.class = Some(class);
        self
    }

    const fn named(mut self, name: &'static str, pattern: &'static str) -> Self {
        self.name = Some(name);
        self.pattern = pattern;
        self
    }

    const fn public(mut self) -> Self {
        self.secret = Secret::Nothing;
        self
    }

    const fn with_secret_name(mut self) -> Self {
        self.secret = Secret::NameAndValue;
        self
    }

    const fn access(mut self, access: Access) -> Self {
        self.access = Some(access);
        self
    }

    const fn personal(mut self, names: PersonalNames) -> Self {
        self.personal = Some(names);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_prefix_has_one_row() {
        assert!(KINDS.is_sorted_by(|one, next| one.prefix < next.prefix));
    }

    #[test]
    fn no_row_hides_the_resources_of_another() {
        for kind in KINDS.iter().filter(|kind| kind.name.is_some()) {
            let key = format!("{}{}", kind.prefix, kind.pattern.replace('*', "x"));
            assert_eq!(resource_at(key.as_bytes()).unwrap().kind.name, kind.name);
        }
    }
}
