//! Maps each Teleport key to a *class*: the kind of item stored under it. Pure.
//!
//! The longest matching prefix in the catalog decides. An entry `/a/` covers all keys below `/a/`. An entry `/a` also
//! covers the key `/a` itself. In a key such as `/web/users/alice/pwd`, the component after the user's name decides. No
//! other part of a key is parsed, because Teleport does not escape `/` within a component.
//!
//! A class says what an item is. What the filter does with the class is up to [`super::filter_rules`]. A key that
//! matches no entry has no class; code that must not let a secret through treats it as a secret.

use std::sync::LazyLock;

use super::prefix_map::PrefixMap;
use crate::catalog::{KINDS, OF_USERS, USERS};

/// Version of the catalog's classes. Raise it with each edit: that changes which keys the rules on classes select.
pub const VERSION: u32 = 3;

/// The kind of a Teleport item, such as a role or a token. The item's key determines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ItemClass {
    /// Certificate authorities, with their private keys.
    Authorities,
    /// Tokens with which a machine joins the cluster or a person signs up: join tokens, static tokens, invitations.
    Tokens,
    /// Users' sessions in browsers and applications, with their keys and bearer tokens.
    Sessions,
    /// Locks that deny access to users and nodes.
    Locks,
    /// Hashes of passwords.
    Passwords,
    /// Second factors: devices, their registrations, recovery codes.
    Mfa,
    /// Logins in progress: challenges, requests to identity providers, counted attempts.
    Logins,
    /// Connectors to identity providers, with their client secrets and signing keys.
    Connectors,
    /// Access requests, their reviews, and what plugins store about them.
    Requests,
    /// Trusted, remote and leaf clusters, and tunnels to them.
    Clusters,
    /// Plugins and integrations with other services, with their credentials.
    Integrations,
    /// Bots and other machine identities.
    Bots,
    /// Trusted devices of users.
    Devices,
    /// Applications, databases, Kubernetes clusters, desktops and the like, as an administrator defined them.
    Resources,
    /// Settings that identify the cluster: its name, its stores, its scripts.
    Cluster,
    /// Settings for the updates of agents.
    Updates,
    /// Heartbeats and other short-lived state that agents renew by themselves.
    Presence,
    /// Flags that record which of Teleport's data migrations have finished.
    Migrations,
    /// Roles.
    Roles,
    /// Users, without their credentials.
    Users,
    /// Access lists, their members and reviews.
    AccessLists,
    /// Settings of the cluster that identify no person.
    Settings,
    /// Namespaces.
    Namespaces,
}

impl ItemClass {
    /// All classes.
    pub const ALL: [Self; 23] = [
        Self::Authorities,
        Self::Tokens,
        Self::Sessions,
        Self::Locks,
        Self::Passwords,
        Self::Mfa,
        Self::Logins,
        Self::Connectors,
        Self::Requests,
        Self::Clusters,
        Self::Integrations,
        Self::Bots,
        Self::Devices,
        Self::Resources,
        Self::Cluster,
        Self::Updates,
        Self::Presence,
        Self::Migrations,
        Self::Roles,
        Self::Users,
        Self::AccessLists,
        Self::Settings,
        Self::Namespaces,
    ];

    /// Returns the name of the class in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Self::Authorities => "authorities",
            Self::Tokens => "tokens",
            Self::Sessions => "sessions",
            Self::Locks => "locks",
            Self::Passwords => "passwords",
            Self::Mfa => "mfa",
            Self::Logins => "logins",
            Self::Connectors => "connectors",
            Self::Requests => "requests",
            Self::Clusters => "clusters",
            Self::Integrations => "integrations",
            Self::Bots => "bots",
            Self::Devices => "devices",
            Self::Resources => "resources",
            Self::Cluster => "cluster",
            Self::Updates => "updates",
            Self::Presence => "presence",
            Self::Migrations => "migrations",
            Self::Roles => "roles",
            Self::Users => "users",
            Self::AccessLists => "access_lists",
            Self::Settings => "settings",
            Self::Namespaces => "namespaces",
        }
    }

    /// Returns whether the filter copies the class to a test cluster.
    pub fn is_for_tests(self) -> bool {
        matches!(
            self,
            Self::Roles | Self::Users | Self::AccessLists | Self::Settings | Self::Namespaces
        )
    }
}

/// The class of a key, and the part of the key that determines the class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClassifiedKey {
    /// The class.
    pub class: ItemClass,
    /// How many bytes at the beginning of the key determine the class.
    pub len: usize,
}

fn table() -> impl Iterator<Item = (&'static str, ItemClass)> {
    KINDS
        .iter()
        .filter_map(|kind| Some((kind.prefix, kind.class?)))
}

static PREFIXES: LazyLock<PrefixMap<(&str, ItemClass)>> = LazyLock::new(|| {
    PrefixMap::new(table().map(|(prefix, class)| (prefix.as_bytes().to_vec(), (prefix, class))))
});

/// Returns the class of a key, or `None` if the key matches no entry of the catalog.
pub fn of(key: &[u8]) -> Option<ClassifiedKey> {
    let covers = |prefix: &str, len: usize| {
        prefix.ends_with('/') || matches!(key.get(len), None | Some(b'/'))
    };
    let (len, &(prefix, class)) = PREFIXES
        .of(key)
        .find(|(len, (prefix, _))| covers(prefix, *len))?;
    Some(if prefix == USERS {
        of_user(key, len)
    } else {
        ClassifiedKey { class, len }
    })
}

/// Returns the prefixes of the keys of a class.
pub fn prefixes(class: ItemClass) -> impl Iterator<Item = &'static str> {
    table()
        .filter(move |(_, of)| *of == class)
        .map(|(prefix, _)| prefix)
}

/// Returns whether nodes or servers announce themselves under a key.
pub fn is_presence(key: &[u8]) -> bool {
    of(key).is_some_and(|known| known.class == ItemClass::Presence)
}

/// Returns whether an agent announces a resource under a key, so that users cannot reach it without that item. Auth
/// servers and proxies are no agents: they announce themselves as soon as they start.
pub fn is_agent(key: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 11] = [
        b"/appServers/",
        b"/apps/servers/",
        b"/databaseServers/",
        b"/databaseService/",
        b"/kubeServers/",
        b"/kubeServices/",
        b"/nodes/",
        b"/scoped/appServers/",
        b"/scoped/kubeServers/",
        b"/scoped/nodes/",
        b"/windowsDesktopServices/",
    ];
    PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns whether a key belongs to a certificate authority. A destination that has such a key already holds a cluster.
pub fn is_authority(key: &[u8]) -> bool {
    of(key).is_some_and(|known| known.class == ItemClass::Authorities)
}

/// Classifies a key that begins with `/web/users/<name>/<what>` by `<what>`. Only the exact key `<name>/params` is the
/// user record; keys below it count as secrets. A key with an unknown `<what>` counts as a secret too. Such a key can
/// occur if the user's name contains a `/`.
fn of_user(key: &[u8], len: usize) -> ClassifiedKey {
    let rest = &key[len..];
    let slash = |bytes: &[u8]| {
        bytes
            .iter()
            .position(|&byte| byte == b'/')
            .unwrap_or(bytes.len())
    };
    let name = slash(rest);
    let what = rest.get(name + 1..).unwrap_or_default();
    let (what, below) = what.split_at(slash(what));
    let secret = ClassifiedKey {
        class: ItemClass::Passwords,
        len: key.len(),
    };
    match OF_USERS.iter().find(|(known, _)| known.as_bytes() == what) {
        Some((_, ItemClass::Users)) if !below.is_empty() || name == 0 => secret,
        Some((_, class)) => ClassifiedKey {
            class: *class,
            len: len + name + 1 + what.len(),
        },
        None => secret,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl ItemClass {
        /// Returns whether items of the class may contain credentials.
        fn is_secret(self) -> bool {
            match self {
                Self::Authorities
                | Self::Tokens
                | Self::Sessions
                | Self::Passwords
                | Self::Mfa
                | Self::Logins
                | Self::Connectors
                | Self::Clusters
                | Self::Integrations
                | Self::Bots
                | Self::Devices
                | Self::Resources
                | Self::Cluster => true,
                Self::Locks
                | Self::Requests
                | Self::Updates
                | Self::Presence
                | Self::Migrations
                | Self::Roles
                | Self::Users
                | Self::AccessLists
                | Self::Settings
                | Self::Namespaces => false,
            }
        }
    }

    fn class(key: &str) -> Option<ItemClass> {
        of(key.as_bytes()).map(|known| known.class)
    }

    #[test]
    fn teleport_keys_have_the_expected_class() {
        for (key, wanted) in [
            ("/authorities/host/example.com", ItemClass::Authorities),
            ("/authorities/deactivated/user/leaf", ItemClass::Authorities),
            ("/cluster_configuration/name", ItemClass::Cluster),
            ("/cluster_configuration/audit", ItemClass::Cluster),
            ("/cluster_configuration/static_tokens", ItemClass::Tokens),
            ("/cluster_configuration/networking", ItemClass::Settings),
            ("/authentication/preference/general", ItemClass::Settings),
            ("/web/users/alice/params", ItemClass::Users),
            ("/web/users/alice/pwd", ItemClass::Passwords),
            ("/web/users/alice/mfa/4f1c", ItemClass::Mfa),
            ("/web/users/alice/webauthnlocalauth", ItemClass::Mfa),
            (
                "/web/users/alice/webauthnsessiondata/login",
                ItemClass::Logins,
            ),
            (
                "/web/connectors/oidc/connectors/okta",
                ItemClass::Connectors,
            ),
            (
                "/web/connectors/github/requests/4711",
                ItemClass::Connectors,
            ),
            ("/nodes/default/4f1c", ItemClass::Presence),
            ("/namespaces/default/params", ItemClass::Namespaces),
            (".flags/migrated", ItemClass::Migrations),
        ] {
            assert_eq!(class(key), Some(wanted), "{key}");
        }
    }

    #[test]
    fn similar_prefix_does_not_put_a_key_into_a_class() {
        for key in [
            "/nodes",
            "/authoritiesx/y",
            "/rolesx",
            "/scoped_tokens/x",
            "",
            "/",
            "/web/x",
            "/apps/foo",
        ] {
            assert_eq!(class(key), None, "{key}");
        }
        assert_eq!(
            class("/cluster_configuration/networking_secret"),
            Some(ItemClass::Cluster)
        );
        assert_eq!(
            class("/cluster_configuration/ui/x"),
            Some(ItemClass::Settings)
        );
    }

    #[test]
    fn unknown_items_under_a_user_count_as_secret() {
        for key in [
            "/web/users/alice",
            "/web/users/alice/",
            "/web/users/alice/params/x",
            "/web/users/alice/paramsx",
            "/web/users/alice/something_new",
            "/web/users/params",
            "/web/users//params",
            "/web/users/a/b/params",
            "/web/users/a/b/pwd",
        ] {
            assert!(class(key).unwrap().is_secret(), "{key}");
        }
    }

    #[test]
    fn filter_docs_list_prefixes_and_profile_of_each_class() {
        let text = include_str!("../../../../docs/reference/filters.md");
        for class in ItemClass::ALL {
            let row = format!("| `{}` |", class.name());
            let line = text
                .lines()
                .find(|line| line.starts_with(&row))
                .unwrap_or_else(|| panic!("no row {row}"));
            for (prefix, _) in table()
                .chain(OF_USERS.iter().copied())
                .filter(|(_, known)| *known == class)
            {
                assert!(
                    line.contains(&format!("`{prefix}`")),
                    "{prefix} is not in {line}"
                );
            }
            let yes = class.is_for_tests();
            let last = line.rsplit('|').nth(1).unwrap();
            assert_eq!(last.contains("**yes**"), yes, "{line}");
        }
    }

    #[test]
    fn authorities_are_recognised() {
        assert!(is_authority(b"/authorities/host/example.com"));
        assert!(!is_authority(b"/authorities"));
        assert!(!is_authority(b"/roles/authorities/"));
    }

    #[test]
    fn no_secret_class_is_for_tests_and_names_are_unique() {
        assert!(
            ItemClass::ALL
                .iter()
                .all(|class| !(class.is_secret() && class.is_for_tests()))
        );
        let names: std::collections::BTreeSet<_> =
            ItemClass::ALL.iter().map(|class| class.name()).collect();
        assert_eq!(names.len(), ItemClass::ALL.len());
        for class in ItemClass::ALL {
            let stands = table()
                .chain(OF_USERS.iter().copied())
                .any(|(_, known)| known == class);
            assert!(stands, "no prefix has the class {}", class.name());
        }
    }
}
