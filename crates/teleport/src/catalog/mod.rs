//! The catalog of Teleport's kinds: where each is stored, and what driftless knows about it. Pure.
//!
//! Filters, history, pseudonyms, the brake and the review of a rewind all read this one table. Its keys are those of
//! Teleport's `lib/services/local`, from version 14 to 19. Of an item that has no name here, both key and value count
//! as secrets. `make schema` writes docs/reference/kinds.md from it.

#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use crate::filter::item_classes::{self, ItemClass};
use crate::filter::prefix_map::PrefixMap;

/// A row of the catalog.
pub(crate) struct ResourceKind {
    /// What its keys begin with.
    pub prefix: &'static str,
    /// The class of all keys below the prefix. Without one, that of a shorter prefix holds, if any does.
    pub class: Option<ItemClass>,
    /// Its name in `tctl`, if its items are resources.
    pub name: Option<&'static str>,
    /// The rest of a resource's key, in which `*` stands for the resource's own name. `SCOPE`, `HOST` and `SUBKIND` stand
    /// for one component each.
    pattern: &'static str,
    pub secret: SecretContent,
    pub access: Option<AccessEffect>,
    pub personal: Option<PersonalNames>,
    /// The kind whose resources take these with them when they are deleted. A name begins with its parent's.
    pub parent: Option<&'static str>,
    /// Set if people author it and it grants access: the class in which the brake counts it.
    pub guarded: Option<&'static str>,
    /// Whether the loss of a single one can cost the cluster its identity, or a private key.
    pub is_vital: bool,
    /// Whether Teleport computes or collects it, and does without an old one.
    is_derived: bool,
    /// Set if `tctl create -f` takes it as it is stored.
    pub stage: Option<CreationOrder>,
    /// Whether `tctl create -f` fails if the resource exists.
    pub is_never_overwritten: bool,
}

/// The order in which resources must be created, because later ones refer to earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CreationOrder {
    Base,
    Identity,
    Dependent,
    /// It may shut out whoever creates it.
    Restriction,
}

/// What may be a credential in a resource.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecretContent {
    Nothing,
    Value,
    NameAndValue,
}

/// What a resource does to someone's access, for as long as it exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessEffect {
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
    pub kind: &'static ResourceKind,
    pub kind_name: &'static str,
    /// `None` if a cluster has only one of its kind.
    pub name: Option<&'k str>,
    /// Its scope, such as `/staging`.
    pub scope: Option<String>,
    /// Set if the key ends in the resource's sub-kind.
    sub_kind: Option<&'k str>,
}

pub(crate) const USERS: &str = "/web/users/";

/// All kinds, by their prefixes. After a change of a class, raise [`crate::filter::item_classes::VERSION`].
pub(crate) const KINDS: &[ResourceKind] = &[
    at(".flags/").class(ItemClass::Migrations),
    at(".locks/").class(ItemClass::Presence),
    at("/access_graph_ssh_authorized_keys/").derived(),
    at("/access_graph_ssh_private_keys/").derived(),
    at("/access_list/")
        .class(ItemClass::AccessLists)
        .named("access_list", "*")
        .public()
        .personal(PersonalNames::Whole)
        .guarded("access_lists")
        .created(CreationOrder::Dependent),
    at("/access_list_member/")
        .class(ItemClass::AccessLists)
        .named("access_list_member", "*")
        .public()
        .personal(PersonalNames::FirstAndRest)
        .child_of("access_list")
        .access(AccessEffect::Grants),
    at("/access_list_review/")
        .class(ItemClass::AccessLists)
        .personal(PersonalNames::First)
        .named("access_list_review", "*")
        .public()
        .child_of("access_list"),
    at("/access_monitoring_rule/")
        .named("access_monitoring_rule", "*")
        .public()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent),
    at("/access_request_promotions/")
        .class(ItemClass::Requests)
        .derived(),
    at("/access_requests/")
        .class(ItemClass::Requests)
        .named("access_request", "*/params")
        .public()
        .access(AccessEffect::Grants),
    at("/alert-ack/").derived(),
    at("/appServers/")
        .class(ItemClass::Presence)
        .named("app_server", "default/HOST/*")
        .created(CreationOrder::Dependent),
    at("/app_auth_config/")
        .named("app_auth_config", "*")
        .public(),
    // An application may have credentials in the headers that it rewrites. Its server's heartbeat repeats them.
    at("/applications/")
        .class(ItemClass::Resources)
        .named("app", "*")
        .created(CreationOrder::Dependent),
    at("/apps/servers/").class(ItemClass::Presence),
    at("/apps/sessions/").class(ItemClass::Sessions),
    at("/authentication/preference")
        .class(ItemClass::Settings)
        .named("cluster_auth_preference", "/general")
        .public()
        .created(CreationOrder::Restriction),
    at("/authorities/")
        .class(ItemClass::Authorities)
        .named("cert_authority", "*")
        .vital(),
    at("/authservers/")
        .class(ItemClass::Presence)
        .named("auth_server", "*")
        .public(),
    at("/auto_update_agent_report/")
        .class(ItemClass::Presence)
        .named("autoupdate_agent_report", "*")
        .public()
        .derived(),
    at("/auto_update_agent_rollout")
        .class(ItemClass::Updates)
        .named("autoupdate_agent_rollout", "/autoupdate-agent-rollout")
        .public()
        .derived(),
    at("/auto_update_bot_instance_report/")
        .class(ItemClass::Presence)
        .named("autoupdate_bot_instance_report", "*")
        .public()
        .derived(),
    at("/auto_update_config")
        .class(ItemClass::Updates)
        .named("autoupdate_config", "/autoupdate-config")
        .public()
        .created(CreationOrder::Dependent),
    at("/auto_update_version")
        .class(ItemClass::Updates)
        .named("autoupdate_version", "/autoupdate-version")
        .public()
        .created(CreationOrder::Dependent),
    at("/backend_info/")
        .named("backend_info", "backend-info")
        .public()
        .derived(),
    at("/beams/").named("beam", "*").derived(),
    at("/beams_alias/").derived(),
    at("/beams_config/")
        .named("beams_config", "beams-config")
        .public()
        .created(CreationOrder::Dependent),
    at("/botInstanceActivityReports/").derived(),
    at("/bot_instance/")
        .class(ItemClass::Bots)
        .named("bot_instance", "*")
        .public()
        .child_of("bot")
        .derived(),
    at("/cert_authority_overrides/")
        .named("cert_authority_override", "cluster/*")
        .public(),
    at("/cert_authority_overrides/csr_req/").derived(),
    at("/classifiers/").named("classifier", "*").public(),
    at("/cluster-alerts/").derived(),
    at("/cluster_configuration/").class(ItemClass::Cluster),
    at("/cluster_configuration/access_graph_settings")
        .named("access_graph_settings", "")
        .public()
        .created(CreationOrder::Dependent),
    at("/cluster_configuration/audit").named("cluster_audit_config", ""),
    at("/cluster_configuration/maintenance")
        .class(ItemClass::Updates)
        .named("cluster_maintenance_config", "")
        .public()
        .created(CreationOrder::Dependent),
    at("/cluster_configuration/name")
        .named("cluster_name", "")
        .public()
        .vital(),
    at("/cluster_configuration/networking")
        .class(ItemClass::Settings)
        .named("cluster_networking_config", "")
        .public()
        .created(CreationOrder::Restriction),
    at("/cluster_configuration/scripts/installer/")
        .named("installer", "*")
        .created(CreationOrder::Dependent),
    at("/cluster_configuration/session_recording")
        .class(ItemClass::Settings)
        .named("session_recording_config", "")
        .public()
        .created(CreationOrder::Restriction),
    at("/cluster_configuration/static-scoped-tokens")
        .class(ItemClass::Tokens)
        .named("static_scoped_tokens", ""),
    at("/cluster_configuration/static_tokens")
        .class(ItemClass::Tokens)
        .named("static_tokens", ""),
    at("/cluster_configuration/ui")
        .class(ItemClass::Settings)
        .named("ui_config", "")
        .public()
        .created(CreationOrder::Dependent),
    at("/connectionDiagnostic/").class(ItemClass::Logins),
    at("/crown_jewels/")
        .named("crown_jewel", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/databaseObjectImportRulePrefix/")
        .named("db_object_import_rule", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/databaseObjectPrefix/")
        .named("db_object", "*")
        .public()
        .derived(),
    at("/databaseServers/")
        .class(ItemClass::Presence)
        .named("db_server", "default/HOST/*"),
    at("/databaseService/").class(ItemClass::Presence),
    at("/db/")
        .class(ItemClass::Resources)
        .named("db", "*")
        .created(CreationOrder::Dependent),
    at("/delegation_session/")
        .class(ItemClass::Sessions)
        .named("delegation_session", "*")
        .access(AccessEffect::Grants),
    at("/devices/").class(ItemClass::Devices),
    at("/devices/byTag/").derived(),
    at("/devices/by_user/")
        .derived()
        .personal(PersonalNames::Whole),
    at("/devices/collected_data/").derived(),
    at("/devices/enroll_pairing/").derived(),
    at("/devices/id/")
        .named("device", "*")
        .public()
        .access(AccessEffect::Grants),
    at("/discovery_config/")
        .class(ItemClass::Integrations)
        .named("discovery_config", "*")
        .created(CreationOrder::Dependent),
    at("/dynamicWindowsDesktop/")
        .class(ItemClass::Resources)
        .named("dynamic_windows_desktop", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/embeddings/").derived(),
    at("/external_audit_storage/")
        .named("external_audit_storage", "*")
        .public(),
    at("/git_server/")
        .class(ItemClass::Resources)
        .named("git_server", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/headless_authentication/").class(ItemClass::Logins),
    at("/health_check_config/")
        .named("health_check_config", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/hostuser_interaction_time").class(ItemClass::Presence),
    at("/identitySecurityReports/").derived(),
    at("/identitySecuritySummariesGeneratedReports/").derived(),
    at("/identity_center/account_assignments/")
        .named("aws_ic_account_assignment", "*")
        .public()
        .derived(),
    at("/identity_center/accounts/")
        .named("aws_ic_account", "*")
        .public()
        .derived(),
    at("/identity_center/permission_sets/")
        .named("aws_ic_permission_set", "*")
        .public()
        .derived(),
    at("/identity_center/principal_assignments/")
        .named("aws_ic_principal_assignment", "*")
        .public()
        .derived(),
    at("/inference_models/")
        .named("inference_model", "*")
        .public()
        .created(CreationOrder::Identity),
    at("/inference_policies/")
        .named("inference_policy", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/inference_secrets/")
        .class(ItemClass::Integrations)
        .named("inference_secret", "*")
        .created(CreationOrder::Base),
    at("/instances/").class(ItemClass::Presence),
    at("/integrations/")
        .class(ItemClass::Integrations)
        .named("integration", "*")
        .created(CreationOrder::Base),
    at("/k8s_waiting_container/").class(ItemClass::Presence),
    at("/key_attestations/").derived(),
    at("/kubeServers/")
        .class(ItemClass::Presence)
        .named("kube_server", "HOST/*"),
    at("/kubeServices/").class(ItemClass::Presence),
    at("/kubernetes/")
        .class(ItemClass::Resources)
        .named("kube_cluster", "*")
        .created(CreationOrder::Dependent),
    at("/linux_desktop/")
        .class(ItemClass::Resources)
        .named("linux_desktop", "*")
        .public()
        .created(CreationOrder::Dependent)
        .never_overwritten(),
    at("/locks/")
        .class(ItemClass::Locks)
        .named("lock", "*")
        .public()
        .access(AccessEffect::Revokes)
        .created(CreationOrder::Restriction),
    at("/login_rules/")
        .named("login_rule", "*")
        .public()
        .access(AccessEffect::Grants),
    at("/migrations/").class(ItemClass::Migrations),
    at("/namespaces/")
        .class(ItemClass::Namespaces)
        .named("namespace", "*/params")
        .public(),
    at("/nodes/")
        .class(ItemClass::Presence)
        .named("node", "default/*")
        .public()
        .created(CreationOrder::Dependent),
    at("/notification_unique_identifier/").derived(),
    at("/notifications/").derived(),
    at("/okta_assignment/")
        .named("okta_assignment", "*")
        .public()
        .access(AccessEffect::Grants)
        .derived(),
    at("/okta_import_rule/")
        .named("okta_import_rule", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/plugin_data/").class(ItemClass::Requests).derived(),
    at("/plugin_static_credentials/")
        .class(ItemClass::Integrations)
        .named("plugin_static_credentials", "*"),
    at("/plugins/")
        .class(ItemClass::Integrations)
        .named("plugin", "*"),
    at("/provisioning_principal_state/")
        .named("provisioning_principal_state", "*")
        .public()
        .derived(),
    at("/proxies/")
        .class(ItemClass::Presence)
        .named("proxy", "*")
        .public(),
    at("/recognized_assertions/").derived(),
    at("/recording_encryption/")
        .named("recording_encryption", "recording-encryption")
        .access(AccessEffect::Decrypts)
        .vital(),
    at("/recording_encryption_rotated/")
        .named("rotated_key", "*")
        .access(AccessEffect::Decrypts)
        .vital(),
    at("/relay_servers/").class(ItemClass::Presence),
    at("/remoteClusters/")
        .class(ItemClass::Clusters)
        .named("remote_cluster", "*")
        .public()
        .derived(),
    at("/resourcePresenceReports/").derived(),
    at("/restrictions/network")
        .named("network_restrictions", "")
        .public()
        .created(CreationOrder::Dependent),
    at("/retrieval_model/")
        .named("retrieval_model", "retrieval-model")
        .public()
        .created(CreationOrder::Dependent),
    at("/reverseTunnels/").class(ItemClass::Clusters).derived(),
    at("/roles/")
        .class(ItemClass::Roles)
        .named("role", "*/params")
        .public()
        .guarded("roles")
        .created(CreationOrder::Base),
    at("/saml_idp/").class(ItemClass::Sessions),
    at("/saml_idp_service_provider/")
        .named("saml_idp_service_provider", "*")
        .guarded("service_providers")
        .created(CreationOrder::Dependent),
    at("/scoped/access_list/")
        .named("access_list", "SCOPE/*")
        .public()
        .guarded("access_lists")
        .created(CreationOrder::Dependent),
    at("/scoped/access_list_member/")
        .named("access_list_member", "SCOPE/*")
        .public()
        .child_of("access_list")
        .access(AccessEffect::Grants),
    at("/scoped/access_list_review/")
        .named("access_list_review", "SCOPE/*")
        .public()
        .child_of("access_list"),
    at("/scoped/appServers/")
        .class(ItemClass::Presence)
        .named("app_server", "SCOPE/HOST/*"),
    at("/scoped/applications/")
        .class(ItemClass::Resources)
        .named("app", "SCOPE/*")
        .created(CreationOrder::Dependent),
    at("/scoped/bot_instance/")
        .class(ItemClass::Bots)
        .named("bot_instance", "SCOPE/*")
        .public()
        .child_of("bot")
        .derived(),
    at("/scoped/integrations/")
        .class(ItemClass::Integrations)
        .named("integration", "SCOPE/*")
        .created(CreationOrder::Base),
    at("/scoped/kubeServers/")
        .class(ItemClass::Presence)
        .named("kube_server", "SCOPE/HOST/*"),
    at("/scoped/kubernetes/")
        .class(ItemClass::Resources)
        .named("kube_cluster", "SCOPE/*")
        .created(CreationOrder::Dependent),
    at("/scoped/nodes/")
        .class(ItemClass::Presence)
        .named("node", "SCOPE/*")
        .public()
        .created(CreationOrder::Dependent),
    at("/scoped/scoped_role/")
        .named("scoped_role", "SCOPE/*")
        .public()
        .guarded("scoped_roles")
        .created(CreationOrder::Base),
    at("/scoped/scoped_role_assignment/")
        .named("scoped_role_assignment", "SCOPE/*/SUBKIND")
        .public()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent),
    at("/scoped/workload_identity/")
        .class(ItemClass::Bots)
        .named("workload_identity", "SCOPE/*")
        .public()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent),
    at("/scoped_role/assignment/")
        .named("scoped_role_assignment", "*")
        .public()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent),
    at("/scoped_role/role/")
        .named("scoped_role", "*")
        .public()
        .guarded("scoped_roles")
        .created(CreationOrder::Base),
    at("/scoped_role/role_lock/").derived(),
    at("/scoped_role/user_lock/")
        .derived()
        .personal(PersonalNames::Whole),
    at("/scoped_token/")
        .class(ItemClass::Tokens)
        .named("scoped_token", "SCOPE/*")
        .with_secret_name()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent),
    at("/security_report/audit_query/")
        .named("audit_query", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/security_report/cost_limiter/").derived(),
    at("/security_report/report/")
        .named("security_report", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/security_report/state/").derived(),
    at("/semaphores/").class(ItemClass::Presence),
    at("/serverInfos/")
        .class(ItemClass::Presence)
        .named("server_info", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/serverInfos/cloudLabels/")
        .named("server_info", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/session_tracker/").class(ItemClass::Presence),
    at("/sigstore_policy/")
        .named("sigstore_policy", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/snowflake/").class(ItemClass::Sessions),
    at("/spiffe_federation/")
        .named("spiffe_federation", "*")
        .public()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent)
        .never_overwritten(),
    at("/stable_unix_users/"),
    at("/static_host_user/")
        .class(ItemClass::Resources)
        .named("static_host_user", "*")
        .public()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent),
    at("/system_role_assertions/").derived(),
    at("/tokens/")
        .class(ItemClass::Tokens)
        .named("token", "*")
        .with_secret_name()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent),
    at("/trustedclusters/")
        .class(ItemClass::Clusters)
        .named("trusted_cluster", "*")
        .guarded("trusted_clusters")
        .created(CreationOrder::Dependent),
    at("/tunnelConnections/").class(ItemClass::Presence),
    at("/userActivityReports/").derived(),
    at("/user_group/")
        .named("user_group", "*")
        .public()
        .derived(),
    at("/user_login_state/")
        .personal(PersonalNames::Whole)
        .named("user_login_state", "*")
        .public()
        .derived(),
    at("/user_preferences/")
        .derived()
        .personal(PersonalNames::Whole),
    at("/user_tasks/")
        .named("user_task", "*")
        .public()
        .derived(),
    at("/usertoken/")
        .class(ItemClass::Tokens)
        .named("user_token", "*/params")
        .with_secret_name()
        .access(AccessEffect::Grants),
    at("/vnet_config/")
        .named("vnet_config", "vnet-config")
        .public()
        .created(CreationOrder::Dependent),
    at("/web/connectors/").class(ItemClass::Connectors),
    at("/web/connectors/github/connectors/")
        .named("github", "*")
        .guarded("connectors")
        .created(CreationOrder::Identity),
    at("/web/connectors/oidc/connectors/")
        .named("oidc", "*")
        .guarded("connectors")
        .created(CreationOrder::Identity),
    at("/web/connectors/saml/connectors/")
        .named("saml", "*")
        .guarded("connectors")
        .created(CreationOrder::Identity),
    at("/web/sessions/")
        .class(ItemClass::Sessions)
        .named("web_session", "*")
        .with_secret_name()
        .access(AccessEffect::Grants),
    at("/web/tokens/")
        .class(ItemClass::Sessions)
        .named("web_token", "*")
        .with_secret_name(),
    // A user's items that `OF_USERS` does not list may be secrets, so they count as passwords.
    at(USERS)
        .class(ItemClass::Passwords)
        .named("user", "*/params")
        .public()
        .personal(PersonalNames::First)
        .guarded("users")
        .created(CreationOrder::Identity),
    at("/webauthn/sessionData/").class(ItemClass::Logins),
    at("/webauthn/users/").class(ItemClass::Mfa).derived(),
    at("/windowsDesktop/")
        .class(ItemClass::Resources)
        .named("windows_desktop", "HOST/*")
        .public()
        .created(CreationOrder::Dependent),
    at("/windowsDesktopServices/").class(ItemClass::Presence),
    at("/workload_identity/")
        .class(ItemClass::Bots)
        .named("workload_identity", "*")
        .public()
        .access(AccessEffect::Grants)
        .created(CreationOrder::Dependent),
    at("/workload_identity_x509_issuer_override/")
        .named("workload_identity_x509_issuer_override", "*")
        .public()
        .created(CreationOrder::Dependent),
    at("/workload_identity_x509_revocation/")
        .named("workload_identity_x509_revocation", "*")
        .public()
        .access(AccessEffect::Revokes),
];

/// The components that can follow a user's name in a key, with their classes.
pub(crate) const OF_USERS: &[(&str, ItemClass)] = &[
    ("params", ItemClass::Users),
    ("pwd", ItemClass::Passwords),
    ("mfa", ItemClass::Mfa),
    ("hotp", ItemClass::Mfa),
    ("webauthnlocalauth", ItemClass::Mfa),
    ("recoverycodes", ItemClass::Mfa),
    ("webauthnsessiondata", ItemClass::Logins),
    ("u2fchallenge", ItemClass::Logins),
    ("attempts", ItemClass::Logins),
    ("recoveryattempts", ItemClass::Logins),
    ("used_totp", ItemClass::Logins),
    ("sessions", ItemClass::Sessions),
];

static BY_PREFIX: LazyLock<PrefixMap<&ResourceKind>> = LazyLock::new(|| {
    PrefixMap::new(
        KINDS
            .iter()
            .map(|kind| (kind.prefix.as_bytes().to_vec(), kind)),
    )
});

/// Whether Teleport makes the item under `key` by itself. Of the kinds that announce themselves, people can create some, too.
pub(crate) fn is_derived(key: &[u8]) -> bool {
    let is_transient = item_classes::of(key).is_some_and(|known| {
        matches!(
            known.class,
            ItemClass::Presence | ItemClass::Sessions | ItemClass::Logins | ItemClass::Migrations
        )
    });
    BY_PREFIX.of(key).any(|(_, kind)| kind.is_derived)
        || (is_transient && resource_at(key).is_none_or(|found| found.kind.stage.is_none()))
}

impl<'k> ResourceKey<'k> {
    /// Returns the name of its parent, without the scope.
    pub(crate) fn parent_name(&self) -> Option<&'k str> {
        Some(self.kind.parent.and(self.name)?.split_once('/')?.0)
    }

    /// Returns the arguments with which `tctl` names a resource in this one's scope: `role/dev`, or
    /// `scoped_role /staging::dev`.
    pub(crate) fn qualify(&self, kind: &str, name: &str) -> String {
        match (&self.scope, self.sub_kind) {
            (Some(scope), Some(sub_kind)) => format!("{kind}/{sub_kind} {scope}::{name}"),
            (Some(scope), None) => format!("{kind} {scope}::{name}"),
            (None, _) => format!("{kind}/{name}"),
        }
    }
}

/// Returns the resource under `key`, if its kind `is_wanted`. For all other keys, that is quicker than [`resource_at`].
pub(crate) fn resource_if(
    key: &[u8],
    is_wanted: impl Fn(&ResourceKind) -> bool,
) -> Option<ResourceKey<'_>> {
    BY_PREFIX.of(key).find(|(_, kind)| is_wanted(kind))?;
    resource_at(key).filter(|found| is_wanted(found.kind))
}

/// Returns the resource under `key`; `None` for any other item.
pub(crate) fn resource_at(key: &[u8]) -> Option<ResourceKey<'_>> {
    let key = std::str::from_utf8(key).ok()?;
    BY_PREFIX.of(key.as_bytes()).find_map(|(_, &kind)| {
        let kind_name = kind.name?;
        let rest = key.strip_prefix(kind.prefix)?;
        let (scope, name, sub_kind) = match kind.pattern.split_once('*') {
            Some((before, after)) => {
                let (scope, name, sub_kind) = name_between(rest, before, after)?;
                (scope, Some(name), sub_kind)
            }
            None if rest == kind.pattern => (None, None, None),
            None => return None,
        };

        let is_credential = kind.prefix == USERS && name?.contains('/');
        (!is_credential).then_some(ResourceKey {
            kind,
            kind_name,
            name,
            scope,
            sub_kind,
        })
    })
}

/// Returns the scope, the name and the sub-kind in the `rest` of a key, whose pattern has the parts `before` and `after`
/// the name. Keys of earlier versions may lack a component.
fn name_between<'k>(
    mut rest: &'k str,
    before: &str,
    after: &str,
) -> Option<(Option<String>, &'k str, Option<&'k str>)> {
    let mut scope = None;
    for part in before.split_inclusive('/') {
        match (part, rest.split_once('/')) {
            ("SCOPE/", Some((first, others))) => {
                scope = Some(decode_scope(first).unwrap_or_else(|| first.to_owned()));
                rest = others;
            }
            ("HOST/", Some((_, others))) => rest = others,
            ("SCOPE/" | "HOST/", _) => {}
            _ => rest = rest.strip_prefix(part)?,
        }
    }
    Some(match (after, rest.rsplit_once('/')) {
        ("/SUBKIND", Some((name, sub_kind))) => (scope, name, Some(sub_kind)),
        ("/SUBKIND", None) => (scope, rest, None),
        _ => (scope, rest.strip_suffix(after)?, None),
    })
}

/// Reads a scope in a key: the hexadecimal digits of a tuple in the encoding of `rsc.io/ordered`. The tuple has the number
/// 1, and then the scope's segments. See Teleport's `lib/scopes/encoding.go`.
pub(crate) fn decode_scope(digits: &str) -> Option<String> {
    let bytes = hex::decode(digits.strip_prefix("3001")?).ok()?;
    let segments = str::from_utf8(&bytes).ok()?.split_terminator("\0\0");
    let segments: Option<Vec<_>> = segments
        .map(|segment| segment.strip_prefix('\x01'))
        .collect();
    Some(format!("/{}", segments?.join("/")))
}

/// Returns the key of the user `name`.
pub(crate) fn user_key(name: &str) -> String {
    format!("{USERS}{name}/params")
}

/// Splits the key of a user's item into the user's name and the rest, such as `pwd`.
pub(crate) fn part_of_user(key: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(key)
        .ok()?
        .strip_prefix(USERS)?
        .split_once('/')
}

/// Begins a row.
const fn at(prefix: &'static str) -> ResourceKind {
    ResourceKind {
        prefix,
        class: None,
        name: None,
        pattern: "",
        secret: SecretContent::Value,
        access: None,
        personal: None,
        parent: None,
        guarded: None,
        is_vital: false,
        is_derived: false,
        stage: None,
        is_never_overwritten: false,
    }
}

impl ResourceKind {
    const fn class(mut self, class: ItemClass) -> Self {
        self.class = Some(class);
        self
    }

    const fn named(mut self, name: &'static str, pattern: &'static str) -> Self {
        self.name = Some(name);
        self.pattern = pattern;
        self
    }

    const fn public(mut self) -> Self {
        self.secret = SecretContent::Nothing;
        self
    }

    const fn with_secret_name(mut self) -> Self {
        self.secret = SecretContent::NameAndValue;
        self
    }

    const fn access(mut self, access: AccessEffect) -> Self {
        self.access = Some(access);
        self
    }

    const fn child_of(mut self, parent: &'static str) -> Self {
        self.parent = Some(parent);
        self
    }

    const fn guarded(mut self, class: &'static str) -> Self {
        self.guarded = Some(class);
        self.access(AccessEffect::Grants)
    }

    const fn vital(mut self) -> Self {
        self.is_vital = true;
        self
    }

    const fn derived(mut self) -> Self {
        self.is_derived = true;
        self
    }

    const fn created(mut self, stage: CreationOrder) -> Self {
        self.stage = Some(stage);
        self
    }

    const fn never_overwritten(mut self) -> Self {
        self.is_never_overwritten = true;
        self
    }

    const fn personal(mut self, names: PersonalNames) -> Self {
        self.personal = Some(names);
        self
    }
}
