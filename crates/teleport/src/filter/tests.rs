//! Tests which rule decides about a key, and how values are replaced.
#![allow(clippy::unwrap_used)] // A failing test panics.

use FilterDecision::{Leave, Take, TakeUnlessItExpires};

use super::filter_rules::{FilterRules, RenameRule, ReplaceRule, ValueSubstitution};
use super::*;

fn filter(rules: FilterRules) -> ItemFilter {
    ItemFilter::new(&rules).unwrap()
}

fn texts(all: &[&str]) -> Vec<String> {
    all.iter().map(|&text| text.to_owned()).collect()
}

fn field(prefix: &str, path: &[&str], json: Option<&str>) -> ReplaceRule {
    let with = ValueSubstitution::Field {
        path: texts(path),
        json: json.map(str::to_owned),
    };
    ReplaceRule {
        prefix: prefix.into(),
        with,
    }
}

fn check(filter: &ItemFilter, all: &[(&str, FilterDecision)]) {
    for (key, wanted) in all {
        assert_eq!(filter.verdict(key.as_bytes()), *wanted, "{key}");
    }
}

#[test]
fn only_internal_locks_are_left_out_by_default() {
    check(
        &filter(FilterRules::default()),
        &[
            (".locks/athena_lock", Leave(ExclusionReason::Never)),
            ("", Leave(ExclusionReason::Never)),
            ("/locks/user", Take),
            (".flags/x", Take),
            ("/nodes/default/.locks/", Take),
            ("/anything", Take),
        ],
    );
}

#[test]
fn longest_matching_prefix_decides() {
    let exclude = filter(FilterRules {
        exclude: texts(&["/excluded/"]),
        ..FilterRules::default()
    });
    check(
        &exclude,
        &[
            ("/excluded/a", Leave(ExclusionReason::Prefix)),
            ("/excluded", Take),
            ("/b", Take),
        ],
    );
    let both = FilterRules {
        include: texts(&["/a/", "/a/b/c/"]),
        exclude: texts(&["/a/b/"]),
        ..FilterRules::default()
    };
    check(
        &filter(both),
        &[
            ("/a/x", Take),
            ("/a/b/x", Leave(ExclusionReason::Prefix)),
            ("/a/b/c/x", Take),
            ("/x", Leave(ExclusionReason::Prefix)),
            (".locks/x", Leave(ExclusionReason::Never)),
        ],
    );
    let all = filter(FilterRules {
        include: texts(&[".locks/", "/"]),
        ..FilterRules::default()
    });
    check(
        &all,
        &[(".locks/x", Leave(ExclusionReason::Never)), ("/x", Take)],
    );
}

#[test]
fn dropped_presence_keeps_rows_without_an_expiry() {
    let rules = FilterRules {
        drop: vec![ItemClass::Presence, ItemClass::Sessions],
        ..FilterRules::default()
    };
    check(
        &filter(rules.clone()),
        &[
            ("/nodes/default/x", TakeUnlessItExpires),
            (
                "/web/sessions/x",
                Leave(ExclusionReason::Class(ItemClass::Sessions)),
            ),
            ("/authorities/host/x", Take),
            ("/unknown/x", Take),
        ],
    );
    let rules = FilterRules {
        include: texts(&["/nodes/default/keep", "/web/"]),
        exclude: texts(&["/unknown/"]),
        ..rules
    };
    check(
        &filter(rules),
        &[
            ("/nodes/default/keep-this", Take),
            ("/nodes/default/x", TakeUnlessItExpires),
            (
                "/web/sessions/x",
                Leave(ExclusionReason::Class(ItemClass::Sessions)),
            ),
            ("/web/users/alice/pwd", Take),
            ("/unknown/x", Leave(ExclusionReason::Prefix)),
            ("/authorities/host/x", Leave(ExclusionReason::Prefix)),
        ],
    );
}

#[test]
fn test_cluster_gets_no_secrets_and_only_named_unknown_keys() {
    let rules = FilterRules {
        profile: Some(FilterProfile::TestCluster),
        ..FilterRules::default()
    };
    let plain = filter(rules.clone());
    check(
        &plain,
        &[
            ("/roles/access/params", Take),
            ("/web/users/alice/params", Take),
            ("/cluster_configuration/networking", Take),
            (
                "/cluster_configuration/name",
                Leave(ExclusionReason::Class(ItemClass::Cluster)),
            ),
            (
                "/authorities/host/x",
                Leave(ExclusionReason::Class(ItemClass::Authorities)),
            ),
            (
                "/tokens/x",
                Leave(ExclusionReason::Class(ItemClass::Tokens)),
            ),
            ("/locks/x", Leave(ExclusionReason::Class(ItemClass::Locks))),
            (
                "/web/users/alice/pwd",
                Leave(ExclusionReason::Class(ItemClass::Passwords)),
            ),
            (
                "/web/users/alice/mfa/1",
                Leave(ExclusionReason::Class(ItemClass::Mfa)),
            ),
            (
                "/nodes/default/x",
                Leave(ExclusionReason::Class(ItemClass::Presence)),
            ),
            ("/custom/x", Leave(ExclusionReason::Unknown)),
            ("x", Leave(ExclusionReason::Unknown)),
        ],
    );
    // A short prefix in `include` adds no secret, and an unknown kind is one.
    let wide = filter(FilterRules {
        include: texts(&["/", "/web/users/", "/custom"]),
        ..rules.clone()
    });
    check(
        &wide,
        &[
            ("/custom/x", Take),
            ("/future/x", Leave(ExclusionReason::Unknown)),
            (
                "/authorities/host/x",
                Leave(ExclusionReason::Class(ItemClass::Authorities)),
            ),
            (
                "/web/users/alice/pwd",
                Leave(ExclusionReason::Class(ItemClass::Passwords)),
            ),
            (
                "/web/users/alice/new",
                Leave(ExclusionReason::Class(ItemClass::Passwords)),
            ),
            ("/web/users/alice/params", Take),
        ],
    );
    let named = filter(FilterRules {
        include: texts(&["/db/"]),
        exclude: texts(&["/roles/admin"]),
        ..rules
    });
    check(
        &named,
        &[
            ("/db/x", Take),
            ("/roles/admin/params", Leave(ExclusionReason::Prefix)),
            ("/roles/access/params", Take),
        ],
    );
}

/// Returns the replacement of one value.
fn masked(filter: &ItemFilter, key: &str, value: &str) -> Result<String, ExclusionReason> {
    let mut out = b"what was there".to_vec();
    let masked = filter.mask(key.as_bytes(), value.as_bytes(), &mut out)?;
    Ok(if masked {
        String::from_utf8(out).unwrap()
    } else {
        value.to_owned()
    })
}

#[test]
fn values_are_replaced_whole_or_field_by_field() {
    let value = |prefix: &str, text: &str| ReplaceRule {
        prefix: prefix.into(),
        with: ValueSubstitution::Value(text.into()),
    };
    let filter = filter(FilterRules {
        replace: vec![
            field("/a/", &["spec", "x"], Some("1")),
            field("/a/b/", &["spec", "y"], None),
            field("/a/", &["z"], Some("\"${}\"")),
            value("/a/v/", "fixed"),
        ],
        ..FilterRules::default()
    });
    assert_eq!(
        masked(&filter, "/a/k", r#"{"spec":{"x":7,"y":8},"z":9}"#).unwrap(),
        r#"{"spec":{"x":1,"y":8},"z":"${}"}"#
    );
    assert_eq!(
        masked(&filter, "/a/b/k", r#"{"spec":{"x":7,"y":8}}"#).unwrap(),
        r#"{"spec":{"x":1}}"#
    );
    assert_eq!(
        masked(&filter, "/a/k", r#"{ "q": 1 }"#).unwrap(),
        r#"{ "q": 1 }"#
    );
    assert_eq!(
        masked(&filter, "/a/k", "$2a$10$secret"),
        Err(ExclusionReason::NotJson)
    );
    assert_eq!(masked(&filter, "/a/k", ""), Err(ExclusionReason::NotJson));
    assert_eq!(masked(&filter, "/a/v/k", "$2a$10$secret").unwrap(), "fixed");
    assert_eq!(masked(&filter, "/a/v/k", "fixed").unwrap(), "fixed");
    for (key, needs) in [
        ("/a/k", FilterValueRequirement::Value),
        ("/a/v/k", FilterValueRequirement::Presence),
        ("/b", FilterValueRequirement::Nothing),
    ] {
        assert_eq!(filter.needs(key.as_bytes()), needs, "{key}");
    }
}

#[test]
fn test_cluster_gets_users_without_credentials() {
    let rules = FilterRules {
        profile: Some(FilterProfile::TestCluster),
        ..FilterRules::default()
    };
    let plain = filter(rules.clone());
    let user = r#"{"kind":"user","spec":{"roles":["access"],"local_auth":{"password_hash":"x"}}}"#;
    let wanted = r#"{"kind":"user","spec":{"roles":["access"]}}"#;
    assert_eq!(
        plain.needs(b"/web/users/alice/params"),
        FilterValueRequirement::Value
    );
    assert_eq!(
        masked(&plain, "/web/users/alice/params", user).unwrap(),
        wanted
    );
    assert_eq!(
        masked(&plain, "/web/users/alice/params", "gob"),
        Err(ExclusionReason::NotJson)
    );
    assert_eq!(
        plain.needs(b"/roles/access/params"),
        FilterValueRequirement::Nothing
    );
    let more = filter(FilterRules {
        replace: vec![field("/web/users/", &["kind"], Some("0"))],
        ..rules
    });
    assert_eq!(
        masked(&more, "/web/users/alice/params", user).unwrap(),
        wanted.replace("\"user\"", "0")
    );
}

#[test]
fn renamed_key_gets_the_verdict_of_its_original() {
    let filter = filter(FilterRules {
        exclude: texts(&["/a/secret/"]),
        rename: vec![RenameRule {
            from: "/a/".into(),
            to: "/b/".into(),
        }],
        ..FilterRules::default()
    });
    let said = |image: &str| filter.verdict_of_image(image.as_bytes(), &mut Vec::new());
    assert_eq!(said("/b/x"), Some(Take));
    assert_eq!(said("/b/secret/x"), Some(Leave(ExclusionReason::Prefix)));
    assert_eq!(said("/a/x"), None, "no image has this key");
    assert_eq!(said("/c"), Some(Take));
}

#[test]
fn invalid_rules_make_no_filter() {
    let rules = FilterRules {
        exclude: vec![String::new()],
        ..FilterRules::default()
    };
    assert!(
        ItemFilter::new(&rules)
            .unwrap_err()
            .to_string()
            .contains("`exclude` holds an empty prefix")
    );
}
