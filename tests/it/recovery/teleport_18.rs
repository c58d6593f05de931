//! The kinds, keys and settings of Teleport 17 to 19, in the forms in which 18.11 stores them.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{SqliteDb, TeleportItem, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::brake::held;
use crate::support::cluster::{cloned, item};
use crate::support::history::proven_now;
use crate::support::output::assert_says;

/// The scope `/staging` in a key.
const STAGING: &str = "30010173746167696e670000";

fn resource(key: &str, kind: &str, mut fields: Value) -> TeleportItem {
    fields["kind"] = kind.into();
    fields["metadata"]["name"] = key.rsplit('/').next().into();
    item(key, &fields)
}

fn running(name: &str, items: &[TeleportItem]) -> (TestSite, SqliteDb, RunningProgram) {
    let keys = format!("journal: {{ key: {} }}\n", "ab".repeat(32));
    let (site, source, _) = cloned(name, items, &keys);
    let program = site.start("run", &[]);
    site.wait("the journal has a snapshot", PATIENCE, || {
        site.log().contains("has a new snapshot")
    });
    (site, source, program)
}

fn documents(stdout: &str) -> Vec<Value> {
    let all = serde_json::Deserializer::from_str(stdout).into_iter();
    all.map(Result::unwrap).collect()
}

fn standby(site: &TestSite, service: &str) {
    let storage = json!({"type": "sqlite", "path": site.folder().join("dst")});
    let text = format!("teleport: {{storage: {storage}}}\nauth_service: {{{service}}}\n");
    std::fs::write(site.folder().join("standby.yaml"), text).unwrap();
}

#[test]
fn a_standby_that_would_weaken_any_setting_fails_the_dry_run() {
    let spec = json!({
        "second_factors": ["webauthn"], "webauthn": {"rp_id": "example.com", "attestation_denied_cas": ["PEM"]},
        "hardware_key": {"pin_cache_ttl": "1m0s"}, "stable_unix_user_config": {"enabled": true}
    });
    let labels = json!({"labels": {"teleport.dev/origin": "config-file"}});
    let preference = item(
        "/authentication/preference/general",
        &json!({"metadata": labels, "spec": spec}),
    );
    let (site, ..) = cloned(
        "weaker",
        &[preference],
        "standby: { config: standby.yaml }\n",
    );

    standby(
        &site,
        "authentication: {second_factor: otp, webauthn: {rp_id: example.com}}",
    );
    let named = [
        "from webauthn to otp",
        "attestation_denied_cas",
        "pin_cache_ttl",
        "stable_unix_user_config",
    ];
    assert_says(&site.run("promote", &["--dry-run"]), 2, &named);

    standby(
        &site,
        "message_of_the_day: hello, authentication: {second_factor: webauthn, hardware_key: {pin_cache_ttl: 60s}, \
         webauthn: {rp_id: example.com, attestation_denied_cas: [/etc/ca.pem]}, stable_unix_user_config: {enabled: yes}}",
    );
    assert_says(
        &site.run("promote", &["--dry-run"]),
        0,
        &["`message_of_the_day` from nothing to hello"],
    );
}

#[test]
fn an_older_standby_is_refused_and_a_newer_one_is_named() {
    let info = item(
        "/backend_info/backend-info",
        &json!({"spec": {"teleportVersion": "18.11.1"}}),
    );
    let (site, ..) = cloned("versions", &[info], "standby: { version: 18 }\n");
    let configured = site.configured();
    for (version, code, text) in [
        ("17", 2, "refuses the backend"),
        ("19", 0, "before a failback"),
    ] {
        site.configure(&configured.replace("version: 18", &format!("version: {version}")));
        assert_says(&site.run("promote", &["--dry-run"]), code, &[text]);
    }
}

#[test]
fn the_undo_has_every_kind_in_the_form_that_tctl_takes() {
    let integration = json!({"spec": {"app": {"spec": {"integration": "aws1"}}}});
    let deleted = [
        resource(
            "/appServers/default/host/console",
            "app_server",
            integration,
        ),
        resource(
            "/databaseObjectImportRulePrefix/rule",
            "db_object_import_rule",
            json!({"metadata": {"expires": {"seconds": 4_102_444_800_u64}}}),
        ),
        resource("/linux_desktop/lin", "linux_desktop", json!({})),
        resource(
            &format!("/scoped/kubernetes/{STAGING}/k2"),
            "kube_cluster",
            json!({}),
        ),
        resource(
            &format!("/scoped_token/{STAGING}/st"),
            "scoped_token",
            json!({}),
        ),
        resource("/serverInfos/cloudLabels/si-1", "server_info", json!({})),
        resource(
            "/spiffe_federation/gone",
            "spiffe_federation",
            json!({"status": {"currentBundle": "{}"}}),
        ),
    ];
    let changed = |spec| {
        resource(
            "/spiffe_federation/changed",
            "spiffe_federation",
            json!({"spec": spec}),
        )
    };
    let (site, source, _program) = running("undo18", &[&deleted[..], &[changed(1)]].concat());
    let before = proven_now(&site);
    deleted.iter().for_each(|one| source.delete(&one.key));
    source.put(&changed(2));
    proven_now(&site);

    let shown = site.run("show", &["--changed", "--with-secrets", "--at", &before]);
    assert_says(&shown, 0, &["tctl rm spiffe_federation/changed"]);
    let documents = documents(&shown.stdout);
    let names = Vec::from_iter(
        documents
            .iter()
            .map(|one| one["metadata"]["name"].as_str().unwrap()),
    );
    assert_eq!(
        names,
        ["console", "rule", "lin", "k2", "st", "si-1", "gone"]
    );
    assert_eq!(documents[1]["metadata"]["expires"], "2100-01-01T00:00:00Z");
    assert_eq!(documents[6].get("status"), None);

    let names = [
        "app_server/console",
        "kube_cluster /staging::k2",
        "server_info/si-1",
    ];
    assert_says(&site.run("history", &[]), 0, &names);
    let single = site.run("show", &["spiffe_federation/gone"]);
    assert_eq!(self::documents(&single.stdout), documents[6..]);
    let scoped = site.run("show", &["kube_cluster", "/staging::k2", "--with-secrets"]);
    assert_eq!(self::documents(&scoped.stdout), documents[3..4]);
    let of_kind = site.run("history", &["kube_cluster"]);
    assert_says(&of_kind, 0, &["kube_cluster /staging::k2"]);
}

#[test]
fn the_history_of_an_idle_cluster_is_empty() {
    let (site, source, _program) = running("idle18", &[]);
    let since = proven_now(&site);
    for key in [
        ".locks/spiffe_federation_syncer",
        "/auto_update_agent_report/auth-1",
        "/auto_update_bot_instance_report/autoupdate-bot-instance-report",
        &format!("/scoped/kubeServers/{STAGING}/host/k2"),
    ] {
        source.put(&TeleportItem {
            expires: Some(now_us() + 600_000_000),
            ..item(key, &json!({}))
        });
    }
    proven_now(&site);

    assert_eq!(site.done("history", &["--since", &since])["changes"], 0);
    let reversed = site.run("history", &["--since", "1h ago", "--until", "2 hours ago"]);
    assert_says(&reversed, 2, &["`--until` is before `--since`"]);
}

#[test]
fn a_test_cluster_begins_at_the_oldest_point_and_gets_no_login_or_key() {
    let allow = json!({"linux_desktop_logins": ["zquux"], "future_db_users": ["zquux"], "request": {"reason": {"prompt": "ask zquux"}}});
    let role = resource(
        "/roles/dev/params",
        "role",
        json!({"spec": {"allow": allow}}),
    );
    let keys = json!({"spec": {"mode": "node"}, "status": {"encryption_keys": [{"public_key": "planted"}]}});
    let recording = resource(
        "/cluster_configuration/session_recording",
        "session_recording_config",
        keys,
    );
    let (site, _, _program) = running("pseudonyms18", &[role, recording]);
    proven_now(&site);
    std::fs::write(site.folder().join("names.key"), "k".repeat(32)).unwrap();

    let test = SqliteDb::at(site.folder().join("test"));
    let to = format!("sqlite://{}", site.folder().join("test").display());
    let options = [
        "--test-cluster",
        "--to",
        &to,
        "--pseudonyms",
        "names.key",
        "--since",
        "2h",
    ];
    assert_says(
        &site.run("replay", &options),
        0,
        &["begins at its oldest point"],
    );
    let values = format!("{:?}", test.query("select cast(value as text) from kv"));
    assert!(
        values.contains("linux_desktop_logins") && values.contains("mode"),
        "{values}"
    );
    assert!(
        !values.contains("zquux") && !values.contains("planted"),
        "{values}"
    );
}

#[test]
fn a_replay_and_the_history_cross_a_failover() {
    let role = |name: &str| resource(&format!("/roles/{name}/params"), "role", json!({}));
    let (site, source, _program) = running("crossing", &[]);
    let since = proven_now(&site);
    source.put(&role("before"));
    site.done("promote", &["--servers-stopped"]);
    site.done("failback", &[]);
    site.wait("the new timeline has a snapshot", PATIENCE, || {
        site.log().matches("has a new snapshot").count() > 1
    });
    SqliteDb::at(site.folder().join("dst")).put(&role("after"));
    proven_now(&site);

    let history = site.run("history", &["--since", &since]);
    assert_says(&history, 0, &["role/before", "role/after"]);
    assert!(!history.stdout.contains("GAP"), "{}", history.stdout);
    let to = format!("sqlite://{}", site.folder().join("test").display());
    assert_says(
        &site.run(
            "replay",
            &["--test-cluster", "--to", &to, "--since", &since],
        ),
        0,
        &[],
    );
    let roles =
        "select count(*) from kv where key in ('/roles/before/params', '/roles/after/params')";
    assert_eq!(SqliteDb::at(site.folder().join("test")).query(roles), "2");
}

#[test]
fn a_new_primary_region_of_a_key_is_no_damage_and_a_wipe_is_called_one() {
    let authority = |region: &str, id: &str| {
        let key = BASE64_STANDARD.encode(format!("awskms:arn:aws:kms:{region}:1:key/mrk-{id}"));
        let keys =
            json!({"jwt": [{"public_key": "cHVibGlj", "private_key": key, "private_key_type": 3}]});
        item(
            "/authorities/jwt/example.com",
            &json!({"spec": {"active_keys": keys}}),
        )
    };
    let (site, source, _program) = running("primary_region", &[authority("us-east-1", "1")]);
    source.put(&authority("us-west-2", "1"));
    assert_eq!(site.until_caught_up(PATIENCE)["state"], "following");

    source.put(&authority("us-west-2", "2"));
    held(&site);
    assert_says(
        &site.run("status", &[]),
        0,
        &["has lost the keys of its jwt authority"],
    );
    for key in [
        "/authorities/host/example.com",
        "/cluster_configuration/name",
    ] {
        source.delete(key);
    }
    site.wait("the status names the wipe", PATIENCE, || {
        site.run("status", &[])
            .stdout
            .contains("The source was wiped")
    });
    let refused = site.run("promote", &["--dry-run"]);
    let said = format!("{}{}", refused.stdout, refused.stderr);
    assert_eq!(said.matches("the source was wiped").count(), 1, "{said}");
    assert!(!said.contains("has lost the keys"), "{said}");
}

#[test]
fn the_undo_leaves_out_the_presets_that_the_open_source_edition_refuses() {
    let preset = |name: &str, allow| {
        let labels = json!({"teleport.internal/resource-type": "preset"});
        let role = json!({"kind": "role", "metadata": {"name": name, "labels": labels}, "spec": {"allow": allow}});
        item(&format!("/roles/{name}/params"), &role)
    };
    let reviews = || json!({"review_requests": {"preview_as_roles": ["list"]}});
    let deleted = [
        preset("access-plugin", reviews()),
        preset("auditor", json!({"review_requests": {}})),
    ];
    let cases = [
        ("presets_open", vec![], vec!["auditor"]),
        (
            "presets_licensed",
            vec![preset("reviewer", reviews())],
            vec!["access-plugin", "auditor"],
        ),
    ];
    for (name, kept, expected) in cases {
        let (site, source, _program) = running(name, &[&deleted[..], &kept].concat());
        let before = proven_now(&site);
        deleted.iter().for_each(|one| source.delete(&one.key));
        proven_now(&site);

        let shown = site.run("show", &["--changed", "--at", &before]);
        assert_says(&shown, 0, &["access-plugin"]);
        let documents = documents(&shown.stdout);
        let names = Vec::from_iter(documents.iter().map(|one| &one["metadata"]["name"]));
        assert_eq!(names, expected);
    }
}
