//! An auth server with `auto_scaling` does not start on an audit table that is billed on demand.

use std::fs;

use driftless_testkit::boto;
use driftless_testkit::program::TestSite;
use serde_json::json;

use crate::support::backup::sh;
use crate::support::cluster::{cloned, item};
use crate::support::output::{assert_says, remedy};

/// Returns the standby's file that `init` writes for a `cluster`.
fn standby_of(option: &str, cluster: &str) -> String {
    let site = TestSite::new("scaling-init", "");
    fs::write(site.folder().join("in.yaml"), cluster).unwrap();
    let options = [
        option,
        "in.yaml",
        "--standby",
        "us-west-2",
        "-o",
        "out.yaml",
    ];
    assert_says(&site.run_alone("init", &options), 0, &[]);
    sh(&site, "cat out-standby.yaml")
}

#[test]
fn init_turns_auto_scaling_off_for_a_standby_with_an_audit_table() {
    let storage = |more: &str| {
        format!(
            "teleport:\n  storage:\n    type: dynamodb\n    region: us-east-1\n    table_name: state\n    \
             audit_sessions_uri: s3://tapes\n    auto_scaling: true\n{more}"
        )
    };
    let with_table = storage("    audit_events_uri: dynamodb://events\n");
    assert!(standby_of("--teleport-config", &with_table).contains("auto_scaling: false"));
    assert!(standby_of("--teleport-config", &storage("")).contains("auto_scaling: true"));

    let values = "chartMode: aws\naws:\n  region: us-east-1\n  backendTable: state\n  auditLogTable: events\n  \
                  sessionRecordingBucket: tapes\n";
    for scaling in [
        "  dynamoAutoScaling: true\n",
        "auth:\n  aws:\n    dynamoAutoScaling: true\n",
        "  dynamoAutoScaling: true\nauth:\n  teleportConfig:\n    teleport:\n      storage:\n        auto_scaling: true\n",
    ] {
        let standby = standby_of("--helm-values", &format!("{values}{scaling}"));
        assert!(
            standby.contains("caling: false") && !standby.contains("true"),
            "{standby}"
        );
    }
}

#[test]
fn check_refuses_auto_scaling_only_with_an_on_demand_audit_table() {
    let server = boto::simulated(&json!({}));
    let recorded = json!({"spec": {"auto_scaling": true}});
    let (site, source, sink) = cloned(
        "state",
        &[item("/cluster_configuration/audit", &recorded)],
        "",
    );
    fs::create_dir_all(site.folder().join("data/log")).unwrap();
    let folder = site.folder().display();
    let configure = |table: &str, billing: &str, scaling: &str| {
        let dst = server
            .yaml(table)
            .replace(" }", &format!(", layout: audit, {billing} }}"));
        site.configure(&format!(
            "standby: {{config: standby.yaml}}\npipelines:\n- {{name: state, src: {}, dst: {}}}\n\
             - {{name: {}, src: {{type: files, layout: audit, data_dir: {folder}/data}}, dst: {dst}}}",
            source.yaml(),
            sink.yaml(),
            table.replace('.', "-"),
        ));
        let standby = format!(
            "teleport: {{storage: {{type: sqlite, path: {folder}/dst, auto_scaling: {scaling}, retention_period: 876000h, \
             audit_events_uri: 'dynamodb://{table}', audit_sessions_uri: 'file:///records'}}}}"
        );
        fs::write(site.folder().join("standby.yaml"), standby).unwrap();
    };
    let assert_refused =
        || assert!(remedy(&site, "refuses to scale").contains("auto_scaling: false"));
    let assert_accepted = || {
        let checked = site.run("check", &[]);
        assert_says(&checked, 0, &[]);
        assert!(
            !checked.stdout.contains("auto_scaling"),
            "{}",
            checked.stdout
        );
    };

    let on_demand = boto::name("events");
    configure(&on_demand, "auto_scaling: true", "true");
    assert_refused();
    site.done("clone", &[]);
    configure(&on_demand, "billing_mode: provisioned", "yes");
    assert_refused();
    configure(&on_demand, "auto_scaling: true", "false");
    assert_accepted();
    assert_says(
        &site.run("promote", &["--dry-run", "--json"]),
        0,
        &[r#""auto_scaling":false"#],
    );

    configure(&boto::name("events"), "billing_mode: provisioned", "true");
    assert_accepted();
}
