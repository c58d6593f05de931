//! The rules of a filter, as the configuration gives them, and the checks that they do not contradict each other. Pure.
//!
//! The profile and the renamings are part of the stream's *layout*. The layout must not change, because old items would
//! stay behind in the destination. All other rules are part of the stream's *extent*. A change of the extent causes a
//! resync. The destination stores layout and extent as texts, and driftless compares these texts with the
//! configuration. So later releases must produce the same texts.

use std::fmt;

use uuid::Uuid;

use super::item_classes::{self, ItemClass};
use super::pseudonyms::Pseudonymizer;
use crate::catalog::KINDS;

/// The key prefix of Teleport's internal locks. They are never replicated, because a lock that one cluster holds must
/// not block the other cluster.
pub const NEVER: &str = ".locks/";

/// The filter rules of a stream: which items are left out, renamed or masked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterRules {
    /// Prefixes of keys to take. With a profile, the filter takes these keys in addition to the profile's. Without one,
    /// it takes only these keys, or all keys if the list is empty.
    pub include: Vec<String>,
    /// Prefixes of keys to leave out.
    pub exclude: Vec<String>,
    /// Classes to leave out. For [`ItemClass::Presence`], the filter leaves out only the items that expire.
    pub drop: Vec<ItemClass>,
    /// A built-in set of rules, which selects classes and removes fields.
    pub profile: Option<FilterProfile>,
    /// The key prefixes to rename at the sink.
    pub rename: Vec<RenameRule>,
    /// Values that are replaced at the sink.
    pub replace: Vec<ReplaceRule>,
    /// Replaces the names of people. A live source then needs [`super::PseudonymizedKeyStore`].
    pub pseudonyms: Option<Pseudonymizer>,
}

/// A built-in selection of classes, and of fields to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterProfile {
    /// For a test cluster: no secrets, nothing that acts on real people or systems, no key of an unknown class.
    TestCluster,
}

impl FilterProfile {
    /// All profiles.
    pub const ALL: [Self; 1] = [Self::TestCluster];

    /// Returns the name of the profile in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Self::TestCluster => "test-cluster",
        }
    }

    /// Returns whether the profile takes the items of a class.
    pub fn takes(self, class: ItemClass) -> bool {
        match self {
            Self::TestCluster => class.is_for_tests(),
        }
    }

    /// Returns the path of the field that the profile removes from items of a class.
    pub fn removes(self, class: ItemClass) -> Option<&'static [&'static str]> {
        match (self, class) {
            // Teleport stores a user's credentials beside the user. Old versions stored them in this field, so it is
            // removed.
            (Self::TestCluster, ItemClass::Users) => Some(&["spec", "local_auth"]),
            // The settings of recordings have production's public keys there.
            (Self::TestCluster, ItemClass::Settings) => Some(&["status"]),
            _ => None,
        }
    }
}

/// Renames keys that begin with `from`. At the sink they begin with `to` instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenameRule {
    /// The prefix at the source.
    pub from: String,
    /// The prefix at the sink.
    pub to: String,
}

/// Replaces the values under a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaceRule {
    /// The prefix of the source's keys.
    pub prefix: String,
    /// The replacement.
    pub with: ValueSubstitution,
}

/// How a `replace` rule changes a value: the whole value, or one JSON field.
#[derive(Clone, PartialEq, Eq)]
pub enum ValueSubstitution {
    /// Replace the whole value with these bytes.
    Value(Vec<u8>),
    /// Keep the value, but set one field to this JSON text, or remove the field.
    Field {
        /// Path of the field: the names of members, from the outermost to the innermost.
        path: Vec<String>,
        /// The new JSON text of the field; `None` removes the field.
        json: Option<String>,
    },
}

impl fmt::Debug for ValueSubstitution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Never print the new value: it may come from a file of secrets.
        match self {
            Self::Value(_) => f.write_str("Value"),
            Self::Field { path, json } => write!(f, "Field({path:?}, removed: {})", json.is_none()),
        }
    }
}

/// The reason why a rule is wrong: its configuration key, and what is wrong with it.
pub type RuleError = (&'static str, String);

impl FilterRules {
    /// Returns whether there are no rules.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Checks that the rules do not contradict each other.
    ///
    /// # Errors
    /// The first contradiction that was found.
    pub fn check(&self) -> Result<(), RuleError> {
        for (key, prefixes) in [("include", &self.include), ("exclude", &self.exclude)] {
            if prefixes.iter().any(String::is_empty) {
                let what = if key == "exclude" {
                    "which would leave out everything"
                } else {
                    "which takes everything"
                };
                return Err((key, format!("holds an empty prefix, {what}")));
            }
        }
        self.check_beginnings()?;
        if let Some(both) = self
            .include
            .iter()
            .find(|prefix| self.exclude.contains(prefix))
        {
            return Err(("include", format!("names {both:?}, and so does `exclude`")));
        }
        self.check_profile()?;
        self.check_rename()?;
        self.check_replace()
    }

    fn check_profile(&self) -> Result<(), RuleError> {
        if self.profile.is_none() {
            return match self.pseudonyms {
                Some(_) => Err((
                    "pseudonyms",
                    "needs `profile: test-cluster` beside it".to_owned(),
                )),
                None => Ok(()),
            };
        }

        let is_vital = |prefix: &&String| {
            KINDS
                .iter()
                .any(|kind| kind.is_vital && prefix.starts_with(kind.prefix.trim_end_matches('/')))
        };
        match self.include.iter().find(is_vital) {
            Some(prefix) => Err((
                "include",
                format!(
                    "names {prefix:?}, but a test cluster never gets the private keys or the identity of production; remove it"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Checks that each prefix begins with `/` or `.`, as all Teleport keys do. Any other prefix would match no key, so
    /// a mistyped `exclude` would silently let items through.
    fn check_beginnings(&self) -> Result<(), RuleError> {
        let renamed = self
            .rename
            .iter()
            .flat_map(|rename| [&rename.from, &rename.to]);
        let named = self.include.iter().map(|prefix| ("include", prefix));
        let mut named = named
            .chain(self.exclude.iter().map(|prefix| ("exclude", prefix)))
            .chain(renamed.map(|prefix| ("rename", prefix)))
            .chain(
                self.replace
                    .iter()
                    .map(|replace| ("replace", &replace.prefix)),
            );
        match named.find(|(_, prefix)| !prefix.is_empty() && !prefix.starts_with(['/', '.'])) {
            None => Ok(()),
            Some((key, prefix)) => {
                let meant = format!("/{prefix}");
                Err((
                    key,
                    format!("names {prefix:?}, but no key begins like that; write {meant:?}"),
                ))
            }
        }
    }

    fn check_rename(&self) -> Result<(), RuleError> {
        let wrong = |what: String| Err(("rename", what));
        for (index, RenameRule { from, to }) in self.rename.iter().enumerate() {
            if from.is_empty() || to.is_empty() {
                return wrong("holds an empty prefix".to_owned());
            }
            if from.ends_with('/') != to.ends_with('/') {
                return wrong(format!(
                    "turns {from:?} into {to:?}, but only one ends in `/`"
                ));
            }
            if [from, to]
                .iter()
                .any(|prefix| prefix.starts_with(NEVER) || NEVER.starts_with(prefix.as_str()))
            {
                return wrong(format!(
                    "has a prefix that overlaps `{NEVER}`, which is never copied"
                ));
            }
            for other in &self.rename[..index] {
                if other.from == *from {
                    return wrong(format!("names {from:?} twice"));
                }
                if other.to.starts_with(to.as_str()) || to.starts_with(other.to.as_str()) {
                    return wrong(format!(
                        "turns keys into {:?} and into {to:?}, so two keys could become one",
                        other.to
                    ));
                }
            }
        }
        Ok(())
    }

    fn check_replace(&self) -> Result<(), RuleError> {
        let wrong = |what: String| Err(("replace", what));
        for (index, ReplaceRule { prefix, with }) in self.replace.iter().enumerate() {
            if prefix.is_empty() {
                return wrong("holds an empty prefix".to_owned());
            }
            if matches!(with, ValueSubstitution::Field { path, .. } if path.iter().any(String::is_empty) || path.is_empty())
            {
                return wrong(format!("has an empty name in the `field` for {prefix:?}"));
            }
            for other in &self.replace[..index] {
                match (&other.with, with) {
                    (ValueSubstitution::Value(_), ValueSubstitution::Value(_))
                        if other.prefix == *prefix =>
                    {
                        return wrong(format!("replaces the value of {prefix:?} twice"));
                    }
                    (ValueSubstitution::Value(_), ValueSubstitution::Field { .. })
                        if prefix.starts_with(&other.prefix) =>
                    {
                        return wrong(format!(
                            "sets a field of {prefix:?}, but also replaces the whole value"
                        ));
                    }
                    (ValueSubstitution::Field { .. }, ValueSubstitution::Value(_))
                        if other.prefix.starts_with(prefix) =>
                    {
                        return wrong(format!(
                            "sets a field of {:?}, but also replaces the whole value",
                            other.prefix
                        ));
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Describes the rules that must never change for a stream: the profile, the pseudonyms and the renamings.
    pub fn layout(&self) -> String {
        let mut renames: Vec<_> = self
            .rename
            .iter()
            .map(|r| format!(", {:?} renamed to {:?}", r.from, r.to))
            .collect();
        renames.sort_unstable();
        let profile = self
            .profile
            .map(|profile| format!(", profile {}", profile.name()));
        let pseudonyms = self
            .pseudonyms
            .iter()
            .map(|key| format!(", pseudonyms {}", key.fingerprint()));
        profile
            .into_iter()
            .chain(pseudonyms)
            .chain(renames)
            .collect()
    }

    /// Describes the rules whose change causes a resync, in no particular order.
    pub fn extent(&self) -> Vec<String> {
        let mut all: Vec<String> = self
            .exclude
            .iter()
            .map(|prefix| format!("not {prefix:?}"))
            .collect();
        all.extend(self.include.iter().map(|prefix| format!("with {prefix:?}")));
        all.extend(self.drop.iter().map(|class| format!("no {}", class.name())));
        if !self.drop.is_empty() || self.profile.is_some() {
            all.push(format!("classes {}", item_classes::VERSION));
        }
        all.extend(
            self.pseudonyms
                .iter()
                .map(|pseudonyms| format!("pseudonyms {}", pseudonyms.fingerprint())),
        );
        all.extend(self.replace.iter().enumerate().map(|(index, replace)| {
            // Fields are replaced in the order of the file. Only a hash of a new value is stored: the value may be
            // secret.
            let ReplaceRule { prefix, with } = replace;
            match with {
                ValueSubstitution::Value(value) => {
                    format!("value of {prefix:?} {}", fingerprint(value))
                }
                ValueSubstitution::Field { path, json: None } => {
                    format!("field {index} of {prefix:?} {path:?} removed")
                }
                ValueSubstitution::Field {
                    path,
                    json: Some(json),
                } => {
                    format!(
                        "field {index} of {prefix:?} {path:?} {}",
                        fingerprint(json.as_bytes())
                    )
                }
            }
        }));
        all
    }
}

/// Returns a hash of `bytes`. It shows whether a value has changed, without storing the value.
fn fingerprint(bytes: &[u8]) -> Uuid {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rename(all: &[(&str, &str)]) -> FilterRules {
        let rename = all
            .iter()
            .map(|(from, to)| RenameRule {
                from: (*from).into(),
                to: (*to).into(),
            })
            .collect();
        FilterRules {
            rename,
            ..FilterRules::default()
        }
    }

    fn value(prefix: &str, text: &str) -> ReplaceRule {
        ReplaceRule {
            prefix: prefix.into(),
            with: ValueSubstitution::Value(text.into()),
        }
    }

    fn field(prefix: &str, name: &str, json: Option<&str>) -> ReplaceRule {
        let with = ValueSubstitution::Field {
            path: vec![name.into()],
            json: json.map(str::to_owned),
        };
        ReplaceRule {
            prefix: prefix.into(),
            with,
        }
    }

    #[test]
    fn renamings_that_could_merge_keys_are_refused() {
        let why = |all: &[(&str, &str)]| rename(all).check().unwrap_err().1;
        assert!(why(&[("/a/", "/c/"), ("/b/", "/c/")]).contains("two keys could become one"));
        assert!(why(&[("/a/", "/c/"), ("/b/", "/c/d/")]).contains("two keys could become one"));
        assert!(why(&[("/a/", "/c/"), ("/a/", "/d/")]).contains("twice"));
        assert!(why(&[("/a/", "/c")]).contains("only one ends in"));
        assert!(why(&[("", "/c/")]).contains("empty"));
        assert!(why(&[("/a/", ".locks/")]).contains(".locks/"));
        assert!(why(&[(".locks/x/", "/a/")]).contains(".locks/"));
        for fine in [
            &[("/a/", "/b/"), ("/b/", "/a/")][..],
            &[("/a/", "/b/"), ("/a/x/", "/c/")],
            &[("/a/", "/a/a/")],
        ] {
            assert_eq!(rename(fine).check(), Ok(()), "{fine:?}");
        }
    }

    #[test]
    fn contradictory_replacements_are_refused() {
        let why = |replace: Vec<ReplaceRule>| {
            FilterRules {
                replace,
                ..FilterRules::default()
            }
            .check()
            .map_err(|(key, _)| key)
        };
        assert_eq!(
            why(vec![value("/a/", "x"), value("/a/", "y")]),
            Err("replace")
        );
        assert_eq!(
            why(vec![value("/a/", "x"), field("/a/b/", "f", None)]),
            Err("replace")
        );
        assert_eq!(
            why(vec![field("/a/b/", "f", None), value("/a/", "x")]),
            Err("replace")
        );
        assert_eq!(why(vec![field("/a/", "", None)]), Err("replace"));
        assert_eq!(
            why(vec![
                field("/a/", "f", None),
                value("/a/b/", "x"),
                field("/a/", "g", Some("1"))
            ]),
            Ok(())
        );
    }

    #[test]
    fn prefix_cannot_be_both_included_and_excluded() {
        let rules = FilterRules {
            include: vec!["/a/".into()],
            exclude: vec!["/a/".into()],
            ..FilterRules::default()
        };
        assert_eq!(rules.check().unwrap_err().0, "include");
        let rules = FilterRules {
            exclude: vec![String::new()],
            ..FilterRules::default()
        };
        assert!(
            rules
                .check()
                .unwrap_err()
                .1
                .contains("would leave out everything")
        );
    }

    #[test]
    fn prefix_that_matches_no_teleport_key_is_refused() {
        let prefixes = |all: &[&str]| {
            all.iter()
                .map(|&prefix| prefix.to_owned())
                .collect::<Vec<_>>()
        };
        for (rules, key, meant) in [
            (
                FilterRules {
                    exclude: prefixes(&["/nodes/", "authorities/"]),
                    ..FilterRules::default()
                },
                "exclude",
                "authorities/",
            ),
            (
                FilterRules {
                    include: prefixes(&["roles/"]),
                    ..FilterRules::default()
                },
                "include",
                "roles/",
            ),
            (
                FilterRules {
                    replace: vec![value("tokens/", "x")],
                    ..FilterRules::default()
                },
                "replace",
                "tokens/",
            ),
            (rename(&[("a/", "/b/")]), "rename", "a/"),
            (rename(&[("/a/", "b/")]), "rename", "b/"),
        ] {
            let (wrong, why) = rules.check().unwrap_err();
            assert_eq!(wrong, key);
            assert!(why.contains(&format!("write \"/{meant}\"")), "{why}");
        }
        let rules = FilterRules {
            exclude: prefixes(&["/", ".flags/"]),
            ..FilterRules::default()
        };
        assert_eq!(rules.check(), Ok(()));
    }

    /// Compares the texts with those in the records of existing streams.
    #[test]
    fn recorded_filter_texts_are_stable() {
        assert_eq!(
            (
                FilterRules::default().layout(),
                FilterRules::default().extent()
            ),
            (String::new(), Vec::new())
        );
        let rules = FilterRules {
            include: vec!["/custom/".into()],
            exclude: vec!["/a/".into()],
            drop: vec![ItemClass::Presence],
            profile: Some(FilterProfile::TestCluster),
            replace: vec![
                value("/v/", "secret"),
                field("/f/", "x", Some("1")),
                field("/f/", "y", None),
            ],
            ..rename(&[("/b/", "/c/"), ("/a/", "/d/")])
        };
        assert_eq!(
            rules.layout(),
            ", profile test-cluster, \"/a/\" renamed to \"/d/\", \"/b/\" renamed to \"/c/\""
        );
        assert_eq!(
            rules.extent(),
            [
                "not \"/a/\"",
                "with \"/custom/\"",
                "no presence",
                "classes 3",
                "value of \"/v/\" 86b6c060-673a-5dfb-a533-8247959f432b",
                "field 1 of \"/f/\" [\"x\"] 996ad860-2a9a-504f-8861-aeafd0b2ae29",
                "field 2 of \"/f/\" [\"y\"] removed",
            ]
        );
        let said = format!("{rules:?}{}{:?}", rules.layout(), rules.extent());
        assert!(!said.contains("secret"), "{said}");
    }
}
