//! What driftless tells the operator about the standby: on a quiet day, and after `promote`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use driftless_testkit::audit::{AuditBackend, TestAuditLog};
use driftless_testkit::boto::{self, DynamoDb};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::cluster::{cloned, cluster_items, heartbeat, item};
use crate::support::output::{assert_says, remedy};

const STANDBY: &str = "standby: { config: standby.yaml }\n";

/// Writes the standby's teleport.yaml, with more keys in `storage` and `auth_service`.
fn configure(site: &TestSite, storage: &str, service: &str) {
    let text = format!(
        "teleport: {{storage: {{type: sqlite, path: {:?}, {storage}}}}}\nauth_service: {{{service}}}\n",
        site.folder().join("dst")
    );
    std::fs::write(site.folder().join("standby.yaml"), text).unwrap();
}

fn from_file(key: &str, spec: &Value) -> TeleportItem {
    item(
        key,
        &json!({"metadata": {"labels": {"teleport.dev/origin": "config-file"}}, "spec": spec}),
    )
}

fn host_authority(key: &str, rotation: &Value) -> TeleportItem {
    let pair = json!({"key": BASE64_STANDARD.encode(key), "key_type": u8::from(key.contains(':'))});
    item(
        "/authorities/host/example.com",
        &json!({"spec": {"active_keys": {"tls": [pair]}, "rotation": rotation}}),
    )
}

#[track_caller]
fn assert_unfit(site: &TestSite, texts: &[&str]) {
    assert_says(&site.run("check", &["-v"]), 1, texts);
    assert_says(&site.run("promote", &["--dry-run"]), 2, texts);
}

#[test]
fn a_standby_that_would_reset_settings_or_shorten_retention_is_found() {
    let settings = [
        from_file(
            "/authentication/preference/general",
            &json!({"type": "local", "second_factor": "webauthn", "webauthn": {"rp_id": "example.com"}, "require_session_mfa": true}),
        ),
        from_file(
            "/cluster_configuration/session_recording",
            &json!({"mode": "node-sync"}),
        ),
        from_file(
            "/cluster_configuration/static_tokens",
            &json!({"static_tokens": [{"token": "planted-token"}]}),
        ),
        from_file(
            "/cluster_configuration/audit",
            &json!({"audit_events_uri": "postgresql://u:planted-password@a/audit#retention_period=61320h"}),
        ),
    ];
    let (site, ..) = cloned(
        "unfit",
        &settings,
        &format!("{STANDBY}journal: {{ key: {} }}\n", "ab".repeat(32)),
    );
    assert_says(
        &site.run("check", &["-v"]),
        0,
        &["the standby is not checked"],
    );
    configure(
        &site,
        "audit_events_uri: 'postgresql://b/audit'",
        "cluster_name: other",
    );
    assert_unfit(
        &site,
        &[
            "second_factor` from webauthn",
            "require_session_mfa",
            "session_recording",
            "lacks 1",
            "after 8760h",
            "cluster other",
        ],
    );
    let service = "authentication: {second_factor: webauthn, webauthn: {rp_id: example.com}, require_session_mfa: yes}, \
        session_recording: node-sync, tokens: ['node:planted-token']";
    let events = "audit_events_uri: 'dynamodb://events', retention_period: 7y";
    configure(&site, events, service);
    let folder = "file:///var/lib/teleport/log/records";
    assert_unfit(&site, &["no `audit_sessions_uri`", folder]);
    configure(
        &site,
        &format!("{events}, audit_sessions_uri: '{folder}'"),
        service,
    );
    assert_says(&site.run("check", &["-v"]), 0, &["nothing wrong"]);
    std::fs::write(
        site.folder().join("standby.yaml"),
        "teleport: {storage: {type: dynamodb, table_name: t}}",
    )
    .unwrap();
    assert_says(
        &site.run("promote", &[]),
        2,
        &["would not find the cluster state", "--accept-risk"],
    );
    site.done("promote", &["--accept-risk"]);
    assert!(!site.log().contains("planted"), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn keys_that_the_standby_cannot_use_are_found() {
    let west = "ca_key_params: {aws_kms: {region: us-west-2}}";
    let hsm = "ca_key_params: {pkcs11: {slot_number: 0}}";
    let kms = |id| format!("awskms:arn:aws:kms:us-east-1:1:key/{id}");
    let pkcs11 = |id| format!("pkcs11:{}", json!({"host_id": id}));
    let (site, ..) = cloned("keys", &[host_authority(&pkcs11("a"), &json!(null))], "");
    assert_unfit(&site, &["cannot sign with these authorities: host"]);
    for (key, service, why) in [
        (kms("1"), west, Some("only in us-east-1")),
        (kms("mrk-1"), "", Some("aws_kms")),
        (kms("mrk-1"), west, None),
        (pkcs11("a"), hsm, Some("`host_uuid` a")),
        (pkcs11("b"), hsm, None),
    ] {
        let (site, ..) = cloned(
            "keys",
            &[host_authority(&key, &json!(null))],
            "standby: { config: standby.yaml, host_ids: [b] }\n",
        );
        configure(&site, "", service);
        match why {
            Some(why) => assert_unfit(&site, &[why]),
            None => assert_says(&site.run("promote", &[]), 0, &["may be unable to sign"]),
        }
    }
}

#[test]
fn a_key_of_recordings_in_one_region_is_found() {
    let keys = |id| {
        let key = BASE64_STANDARD.encode(format!("awskms:arn:aws:kms:us-east-1:1:key/{id}"));
        item(
            "/recording_encryption/recording-encryption",
            &json!({"spec": {"activeKeyPairs": [{"keyPair": {"privateKey": key}}]}}),
        )
    };
    let (site, source, _) = cloned(
        "recording_key",
        &[keys("1")],
        &format!("{STANDBY}force: true\nbrake: {{ enabled: false }}"),
    );
    configure(&site, "", "ca_key_params: {aws_kms: {region: us-west-2}}");
    assert_unfit(&site, &["encrypted recordings", "only in us-east-1"]);

    assert!(remedy(&site, "encrypted recordings").contains("multi_region"));
    source.put(&keys("mrk-1"));
    site.done("clone", &[]);
    configure(&site, "", "");
    assert!(remedy(&site, "ca_key_params.aws_kms").contains("set that key"));
    configure(&site, "", "ca_key_params: {aws_kms: {region: us-west-2}}");
    site.done("check", &[]);
}

#[test]
fn a_missing_hook_fails_the_check_and_no_promotion() {
    for (hook, code) in [
        ("/no/such", 1),
        ("no-such planted", 1),
        ("sh /no/such.sh", 1),
        ("A=b true", 0),
        ("if true; then :; fi", 0),
    ] {
        let (site, ..) = cloned("no_hook", &[], &format!("on_promote: '{hook}'"));
        assert_says(&site.run("check", &[]), code, &[]);
        assert_says(
            &site.run("promote", &["--dry-run", "--source-lost"]),
            0,
            &[],
        );
    }
}

#[test]
fn a_version_that_is_too_far_away_is_found() {
    let version = item(
        "/backend_info/backend-info",
        &json!({"spec": {"teleport_version": "19.0.1"}}),
    );
    assert_unfit(
        &cloned("version", &[version], "standby: { version: 17 }\n").0,
        &["has Teleport 17, which refuses"],
    );
}

#[test]
#[ignore = "make test-long"]
fn a_role_without_rights_and_a_small_table_are_found() {
    let (site, source, _) = cloned("rights", &[], "");
    let sink = PgDb::empty(postgres::secondary(), "rights");
    site.configure(&format!(
        "src: {}\ndst: {}\n{STANDBY}",
        source.yaml(),
        sink.yaml_by(sink.server.port)
    ));
    site.done("clone", &[]);
    let url = format!(
        "postgresql://standby_auth@127.0.0.1:{}/{}",
        sink.server.port, sink.name
    );
    std::fs::write(
        site.folder().join("standby.yaml"),
        format!("teleport: {{storage: {{type: postgresql, conn_string: '{url}'}}}}"),
    )
    .unwrap();
    assert_unfit(&site, &["of the auth servers does not exist"]);
    sink.run("create role standby_auth login");
    assert_unfit(&site, &["may not use table kv", "may not follow changes"]);
    for lack in ["may not use table kv", "may not follow changes"] {
        sink.run(&remedy(&site, lack));
    }
    site.done("promote", &["--dry-run"]);

    let table = DynamoDb::absent_at(boto::simulated(&json!({})), "small")
        .yaml()
        .replace(
            " }",
            ", billing_mode: provisioned, read_capacity_units: 10, write_capacity_units: 500 }",
        );
    site.configure(&format!("src: {}\ndst: {table}\n", source.yaml()));
    site.done("clone", &[]);
    assert_says(
        &site.run("promote", &["--dry-run"]),
        0,
        &["at its minimum capacity, 10 read"],
    );
}

#[test]
fn the_receipt_has_the_steps_for_a_rotation_and_a_change_freeze() {
    let role = |name: &str, resource, verb| {
        item(
            &format!("/roles/{name}/params"),
            &json!({"metadata": {"name": name}, "spec": {"allow": {"rules": [{"resources": [resource], "verbs": [verb]}]}}}),
        )
    };
    let more = [
        host_authority("key", &json!({"phase": "update_clients"})),
        role("editor", "*", "*"),
        role("on-call", "lock", "delete"),
        role("a$(b)", "user", "update"),
        role("auditor", "*", "list"),
        role("access", "assistant", "create"),
    ];
    let (site, ..) = cloned("steps", &more, "");
    assert_says(
        &site.run("check", &["-v"]),
        0,
        &["host authority is in phase update_clients"],
    );
    let done = site.run("promote", &["--source-lost", "--operator-role", "on-call"]);
    assert_says(
        &done,
        0,
        &[
            "--phase=rollback",
            "auth server that still uses the old backend",
            "systemctl restart teleport",
            "Role on-call stays",
            "tctl rm",
        ],
    );
    let locked: Vec<_> = done
        .stdout
        .split_whitespace()
        .filter_map(|word| word.strip_prefix("--role="))
        .collect();
    assert_eq!(locked, ["'a$(b)'", "editor"]);
}

#[test]
#[ignore = "make test-long"]
fn without_a_standby_file_the_printed_keys_keep_the_audit_settings() {
    let uris = json!({"audit_events_uri": ["postgresql://u:planted-password@a/audit#retention_period=61320h", "stdout://"]});
    let (site, source, sink) = cloned(
        "keys",
        &[from_file("/cluster_configuration/audit", &uris)],
        "",
    );
    let old = TestAuditLog::create(AuditBackend::Postgresql);
    let new = TestAuditLog::absent(AuditBackend::Postgresql);
    site.configure(&format!(
        "pipelines:\n- {{name: keys, src: {}, dst: {}}}\n- {{name: keys-audit, src: {}, dst: {}}}",
        source.yaml(),
        sink.yaml(),
        old.yaml(),
        new.yaml()
    ));
    site.done("clone", &[]);
    assert_says(
        &site.run("promote", &["--source-lost"]),
        0,
        &[
            "keep all others",
            r#"#retention_period=61320h","stdout://"]"#,
        ],
    );
    assert!(!site.log().contains("planted"));
}

#[test]
fn promote_runs_its_hook_and_waits_for_an_auth_server_with_the_same_authorities() {
    let proxy = item(
        "/proxies/p",
        &json!({"spec": {"public_addrs": ["127.0.0.1:1"]}}),
    );
    let (site, _, sink) = cloned(
        "waits",
        &[heartbeat("auth-a"), proxy],
        "on_promote: 'cat >receipt; echo noise; test ! -e fail'\n",
    );
    site.timing("facts=1ms");
    // The heartbeat that was replicated proves nothing.
    assert_says(
        &site.run("promote", &["--source-lost", "--wait=300ms"]),
        1,
        &["PROMOTED", "wrong address", "missing permissions"],
    );
    let receipt: Value =
        serde_json::from_slice(&std::fs::read(site.folder().join("receipt")).unwrap()).unwrap();
    assert_eq!(
        json!([receipt["cluster"], receipt["live"]]),
        json!(["example.com", "dst"])
    );
    sink.put(&heartbeat("auth-b"));
    let confirmed = site.done("promote", &["--wait"]);
    assert!(
        confirmed["server"] == "h (auth-b)" && confirmed["proxy_error"].is_string(),
        "{confirmed}"
    );
    std::fs::write(site.folder().join("fail"), "").unwrap();
    assert_says(
        &site.run("promote", &[]),
        1,
        &["cannot run `on_promote`", "the promotion stands"],
    );
    sink.put(&cluster_items()[0]);
    assert_says(
        &site.run("promote", &["--wait"]),
        1,
        &["other authorities than the promoted ones (host)"],
    );
}

#[test]
fn times_of_teleport_19_are_read_and_the_old_form_is_written() {
    let (site, source, sink) = cloned("v19", &[], "");
    source.put(&heartbeat("auth-a"));
    source.run(
        "update kv set expires = '2096-04-01 14:10:30.12 +0200 CEST m=+1.5' where expires is not null;
        update events set created = replace(created, '+00:00', ' +0000 UTC')",
    );
    site.done("check", &[]);
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(
        sink.query("select expires from kv where expires is not null"),
        "2096-04-01 12:10:30.12+00:00"
    );
}

#[test]
fn a_file_with_one_key_would_discard_what_tctl_has_set() {
    let spec =
        json!({"second_factor": "webauthn", "locking_mode": "strict", "allow_passwordless": false});
    let dynamic = json!({"metadata": {"labels": {"teleport.dev/origin": "dynamic"}}, "spec": spec});
    let audit = from_file(
        "/cluster_configuration/audit",
        &json!({"audit_sessions_uri": "s3://tapes"}),
    );
    let (site, ..) = cloned(
        "dynamic",
        &[item("/authentication/preference/general", &dynamic), audit],
        STANDBY,
    );
    configure(&site, "audit_sessions_uri: 's3://tapes'", "");
    assert_says(
        &site.run("check", &["-v"]),
        0,
        &["keeps the recordings where the cluster does"],
    );
    for (file, found) in [
        (
            "auth_service: {authentication: {type: local}}\n---\n",
            &["from webauthn", "from strict"][..],
        ),
        (
            "clusterName: example.com\nteleportConfig: {teleport: {data_dir: /mnt}}",
            &["from webauthn", "passwordless` from off to on", "no volume"],
        ),
        ("auth_service: {enabled: Nope}", &["is not enabled"]),
        ("teleport: [", &["would not start"]),
    ] {
        std::fs::write(site.folder().join("standby.yaml"), file).unwrap();
        assert_says(&site.run("check", &["-v"]), 1, found);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_member_of_teleports_role_leaves_it_tables_that_it_can_use() {
    let (site, source, _) = cloned("member", &[], "");
    let sink = PgDb::empty(postgres::secondary(), "member");
    let database = &sink.name;
    sink.run(&format!(
        "create role {database} login replication password 'planted-1'; \
         create role {database}_own login replication password 'planted-1' in role {database}; \
         alter database {database} owner to {database}"
    ));
    let storage = |user: &str| {
        format!(
            "{{type: postgresql, conn_string: 'postgresql://{user}:planted-1@127.0.0.1:{}/{database}'}}",
            sink.server.port
        )
    };
    site.configure(&format!(
        "src: {}\ndst: {}\n{STANDBY}",
        source.yaml(),
        storage(&format!("{database}_own"))
    ));
    std::fs::write(
        site.folder().join("standby.yaml"),
        format!("teleport: {{storage: {}}}", storage(database)),
    )
    .unwrap();
    let use_as_teleport = || {
        sink.run(&format!(
            "set role {database}; update kv set key = key where false; table backend_version"
        ))
    };

    site.done("clone", &[]);
    use_as_teleport();
    site.done("check", &[]);

    for (harm, lack) in [
        (
            format!("alter table kv owner to {database}_own"),
            "may not use table kv",
        ),
        (
            format!("alter table backend_version owner to {database}_own"),
            "may not use table kv",
        ),
        (
            format!(
                "revoke connect on database {database} from public, {database}; \
                 grant connect on database {database} to {database}_own"
            ),
            "may not connect",
        ),
        (
            format!(
                "revoke usage on schema public from public, pg_database_owner; \
                 grant usage on schema public to {database}_own"
            ),
            "may not use the schema",
        ),
        (format!("alter role {database} nologin"), "may not log in"),
        (
            format!("alter role {database} valid until 'yesterday'"),
            "may not log in",
        ),
    ] {
        sink.run(&harm);
        sink.run(&remedy(&site, lack));
        use_as_teleport();
        site.done("check", &[]);
    }

    sink.run(&format!("alter role {database} password 'planted-2'"));
    assert_unfit(&site, &["cannot log in with the password"]);
    let advice = remedy(&site, "cannot log in with the password");
    let typed = std::process::Command::new("sh")
        .args(["-c", r#"yes planted-1 | setsid --wait "$@""#, "sh"])
        .arg(sink.server.psql_program())
        .args([
            &sink.server.url(database),
            "-Xc",
            advice.split_once("in psql: ").unwrap().1,
        ])
        .output();
    assert!(typed.unwrap().status.success());
    site.done("check", &[]);
}

#[test]
#[ignore = "make test-long"]
fn each_auth_server_is_left_a_slot_on_both_sides() {
    let server = postgres::own("few-slots", &[]);
    let apply = |statement: &str| {
        server.psql("postgres", statement);
        server.stop();
        server.spawn(&[]);
        server.wait_ready();
    };
    let leave_one = || {
        server.psql("postgres", "select pg_create_physical_replication_slot('other_' || n) from generate_series( \
             (select count(*) from pg_replication_slots), current_setting('max_replication_slots')::int - 2) n")
    };

    let (site, source, _) = cloned("slots", &[heartbeat("auth-a"), heartbeat("auth-b")], "");
    let replica = PgDb::empty(server, "slots");
    site.configure(&format!(
        "src: {}\ndst: {}",
        source.yaml(),
        replica.yaml_by(server.port)
    ));
    site.done("clone", &[]);
    leave_one();
    apply(&remedy(&site, "for 1 of 2 auth servers"));
    site.done("check", &[]);

    let primary = PgDb::create(server, "last_slot", &cluster_items());
    let site = TestSite::new("last-slot", "");
    site.configure(&format!(
        "src: {}\ndst: {}",
        primary.yaml_by(server.port),
        SqliteDb::at(site.folder().join("dst")).yaml()
    ));
    leave_one();
    let running = site.start("run", &[]);
    site.wait("`run` refuses the slot", PATIENCE, || {
        site.log().contains("the next auth server would get none")
    });
    drop(running);
    assert_eq!(
        server.psql(
            "postgres",
            "select count(*) from pg_replication_slots where plugin = 'pgoutput'"
        ),
        "0"
    );

    apply(&remedy(&site, "the next auth server would get none"));
    site.done("check", &[]);
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
}

#[test]
#[ignore = "make test-long"]
fn a_second_pod_keeps_a_held_lock_and_the_first_undoes_against_the_new_primary() {
    let role = |number| {
        item(
            &format!("/roles/r{number}/params"),
            &json!({"kind": "role", "metadata": {"name": format!("r{number}")}}),
        )
    };
    let (first, source, sink) = cloned("pods", &(0..20).map(role).collect::<Vec<_>>(), "");
    let running = first.start("run", &[]);
    first.wait("the journal has a snapshot", PATIENCE, || {
        first.log().contains("the journal has a new snapshot")
    });
    let before = crate::support::history::proven_now(&first);
    first.until_caught_up(PATIENCE);
    (0..11).for_each(|number| source.delete(&role(number).key));
    crate::support::brake::held(&first);

    let second = TestSite::new(
        "pods",
        &format!("name: pods\nsrc: {}\ndst: {}", source.yaml(), sink.yaml()),
    );
    let passive = second.start("run", &[]);
    second.wait("it stands by", PATIENCE, || {
        let own = second.ask_control_socket();
        own.is_some_and(|status| status["state"] == "passive")
    });
    assert_eq!(second.status()["state"], "held");
    passive.kill();
    running.kill();

    let drill = || second.run("drill", &["--teleport", "/bin/true", "--real-backend"]);
    assert_says(&drill(), 1, &["the brake holds"]);
    let _running = second.start("run", &["--takeover"]);
    crate::support::brake::held(&second);
    source.put(&item(
        "/locks/eve",
        &json!({"kind": "lock", "spec": {"target": {"user": "eve"}}}),
    ));
    second.wait("the lock is captured", PATIENCE, || {
        second.run("history", &[]).stdout.contains("lock/eve")
    });

    let preview = second.done("promote", &["--source-lost", "--accept-risk", "--dry-run"]);
    assert!(
        !preview["actions"]
            .as_array()
            .unwrap()
            .iter()
            .any(|action| action.to_string().contains("rewind")),
        "{preview}"
    );
    second.done("promote", &["--source-lost", "--accept-risk"]);
    assert_eq!(
        sink.query("select count(*) from kv where key = '/locks/eve'"),
        "1"
    );
    assert_says(&drill(), 1, &["has no replica"]);

    sink.delete(&role(19).key);
    assert_says(
        &first.run("show", &["--changed", "--at", &before]),
        0,
        &["r19"],
    );
}
