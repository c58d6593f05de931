//! Tests which rule decides about a key, and how values are replaced.
#![allow(clippy::unwrap_used)] // A failing test panics.

use Verdict::{Leave, Take, TakeUnlessItExpires};

use super::rules::{Rename, Replace, Rules, Substitute};
use super::*;

fn filter(rules: Rules) -> Filter {
    Filter::new(&rules).unwrap()
}

fn texts(all: &[&str]) -> Vec<String> {
    all.iter().map(|&text| text.to_owned()).collect()
}

fn field(prefix: &str, path: &[&str], json: Option<&str>) -> Replace {
    let with = Substitute::Field {
        path: texts(path),
        json: json.map(str::to_owned),
    };
    Replace {
        prefix: prefix.into(),
        with,
    }
}

fn check(filter: &Filter, all: &[(&str, Verdict)]) {
    for (key, wanted) in all {
        assert_eq!(filter.verdict(key.as_bytes()), *wanted, "{key}");
    }
}

#[test]
fn only_internal_locks_are_left_out_by_default() {
    check(
        &filter(Rules::default()),
        &[
            (".locks/athena_lock", Leave(Reason::Never)),
            ("", Leave(Reason::Never)),
            ("/locks/user", Take),
            (".flags/x", Take),
            ("/nodes/default/.locks/", Take),
            ("/anything", Take),
        ],
    );
}

#[test]
fn longest_matching_prefix_decides() {
    let exclude = filter(Rules {
        exclude: texts(&["/excluded/"]),
        ..Rules::default()
    });
    check(
        &exclude,
        &[
            ("/excluded/a", Leave(Reason::Prefix)),
            ("/excluded", Take),
            ("/b", Take),
        ],
    );
    let both = Rules {
        include: texts(&["/a/", "/a/b/c/"]),
        exclude: texts(&["/a/b/"]),
        ..Rules::default()
    };
    check(
        &filter(both),
        &[
            ("/a/x", Take),
            ("/a/b/x", Leave(Reason::Prefix)),
            ("/a/b/c/x", Take),
            ("/x", Leave(Reason::Prefix)),
            (".locks/x", Leave(Reason::Never)),
        ],
    );
    let all = filter(Rules {
        include: texts(&[".locks/", "/"]),
        ..Rules::default()
    });
    check(&all, &[(".locks/x", Leave(Reason::Never)), ("/x", Take)]);
}

#[test]
fn dropped_presence_keeps_rows_without_an_expiry() {
    let rules = Rules {
        drop: vec![Class::Presence, Class::Sessions],
        ..Rules::default()
    };
    check(
        &filter(rules.clone()),
        &[
            ("/nodes/default/x", TakeUnlessItExpires),
            ("/web/sessions/x", Leave(Reason::Class(Class::Sessions))),
            ("/authorities/host/x", Take),
            ("/unknown/x", Take),
        ],
    );
    let rules = Rules {
        include: texts(&["/nodes/default/keep", "/web/"]),
        exclude: texts(&["/unknown/"]),
        ..rules
    };
    check(
        &filter(rules),
        &[
            ("/nodes/default/keep-this", Take),
            ("/nodes/default/x", TakeUnlessItExpires),
            ("/web/sessions/x", Leave(Reason::Class(Class::Sessions))),
            ("/web/users/alice/pwd", Take),
            ("/unknown/x", Leave(Reason::Prefix)),
            ("/authorities/host/x", Leave(Reason::Prefix)),
        ],
    );
}

#[test]
fn test_cluster_gets_no_secrets_and_only_named_unknown_keys() {
    let rules = Rules {
        profile: Some(Profile::TestCluster),
        ..Rules::default()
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
                Leave(Reason::Class(Class::Cluster)),
            ),
            (
                "/authorities/host/x",
                Leave(Reason::Class(Class::Authorities)),
            ),
            ("/tokens/x", Leave(Reason::Class(Class::Tokens))),
            ("/locks/x", Leave(Reason::Class(Class::Locks))),
            (
                "/web/users/alice/pwd",
                Leave(Reason::Class(Class::Passwords)),
            ),
            ("/web/users/alice/mfa/1", Leave(Reason::Class(Class::Mfa))),
            ("/nodes/default/x", Leave(Reason::Class(Class::Presence))),
            ("/custom/x", Leave(Reason::Unknown)),
            ("x", Leave(Reason::Unknown)),
        ],
    );
    // A short prefix in `include` adds no secret, and an unknown kind is one.
    let wide = filter(Rules {
        include: texts(&["/", "/web/users/", "/custom"]),
        ..rules.clone()
    });
    check(
        &wide,
        &[
            ("/custom/x", Take),
            ("/future/x", Leave(Reason::Unknown)),
            (
                "/authorities/host/x",
                Leave(Reason::Class(Class::Authorities)),
            ),
            (
                "/web/users/alice/pwd",
                Leave(Reason::Class(Class::Passwords)),
            ),
            (
                "/web/users/alice/new",
                Leave(Reason::Class(Class::Passwords)),
            ),
            ("/web/users/alice/params", Take),
        ],
    );
    let named = filter(Rules {
        include: texts(&["/db/"]),
        exclude: texts(&["/roles/admin"]),
        ..rules
    });
    check(
        &named,
        &[
            ("/db/x", Take),
            ("/roles/admin/params", Leave(Reason::Prefix)),
            ("/roles/access/params", Take),
        ],
    );
}

/// Returns the replacement of one value.
fn masked(filter: &Filter, key: &str, value: &str) -> Result<String, Reason> {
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
    let value = |prefix: &str, text: &str| Replace {
        prefix: prefix.into(),
        with: Substitute::Value(text.into()),
    };
    let filter = filter(Rules {
        replace: vec![
            field("/a/", &["spec", "x"], Some("1")),
            field("/a/b/", &["spec", "y"], None),
            field("/a/", &["z"], Some("\"${}\"")),
            value("/a/v/", "fixed"),
        ],
        ..Rules::default()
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
        Err(Reason::NotJson)
    );
    assert_eq!(masked(&filter, "/a/k", ""), Err(Reason::NotJson));
    assert_eq!(masked(&filter, "/a/v/k", "$2a$10$secret").unwrap(), "fixed");
    assert_eq!(masked(&filter, "/a/v/k", "fixed").unwrap(), "fixed");
    for (key, needs) in [
        ("/a/k", Needs::Value),
        ("/a/v/k", Needs::Presence),
        ("/b", Needs::Nothing),
    ] {
        assert_eq!(filter.needs(key.as_bytes()), needs, "{key}");
    }
}

#[test]
fn test_cluster_gets_users_without_credentials() {
    let rules = Rules {
        profile: Some(Profile::TestCluster),
        ..Rules::default()
    };
    let plain = filter(rules.clone());
    let user = r#"{"kind":"user","spec":{"roles":["access"],"local_auth":{"password_hash":"x"}}}"#;
    let wanted = r#"{"kind":"user","spec":{"roles":["access"]}}"#;
    assert_eq!(plain.needs(b"/web/users/alice/params"), Needs::Value);
    assert_eq!(
        masked(&plain, "/web/users/alice/params", user).unwrap(),
        wanted
    );
    assert_eq!(
        masked(&plain, "/web/users/alice/params", "gob"),
        Err(Reason::NotJson)
    );
    assert_eq!(plain.needs(b"/roles/access/params"), Needs::Nothing);
    let more = filter(Rules {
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
    let filter = filter(Rules {
        exclude: texts(&["/a/secret/"]),
        rename: vec![Rename {
            from: "/a/".into(),
            to: "/b/".into(),
        }],
        ..Rules::default()
    });
    let said = |image: &str| filter.verdict_of_image(image.as_bytes(), &mut Vec::new());
    assert_eq!(said("/b/x"), Some(Take));
    assert_eq!(said("/b/secret/x"), Some(Leave(Reason::Prefix)));
    assert_eq!(said("/a/x"), None, "no image has this key");
    assert_eq!(said("/c"), Some(Take));
}

#[test]
fn invalid_rules_make_no_filter() {
    let rules = Rules {
        exclude: vec![String::new()],
        ..Rules::default()
    };
    assert!(
        Filter::new(&rules)
            .unwrap_err()
            .to_string()
            .contains("`exclude` holds an empty prefix")
    );
}
