//! The policies of `--print-iam`, enforced by the simulator.

use driftless_testkit::audit::{AuditBackend, TestAuditLog, events};
use driftless_testkit::boto::DynamoDb;
use driftless_testkit::dynamodb::teleport_key;
use driftless_testkit::kafka::streams;
use driftless_testkit::program::TestSite;
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::cluster::cluster_items;
use crate::support::output::assert_says;

#[test]
#[ignore = "make test-long"]
fn two_policies_are_enough_for_a_failover_and_no_more() {
    let log = TestAuditLog::create(AuditBackend::Dynamodb);
    let TestAuditLog::Dynamodb(server) = &log else {
        panic!("the log is a table")
    };
    let old = DynamoDb::create_at(server, "old", &cluster_items());
    let new = DynamoDb::absent_at(server, "new");
    old.stream(true);
    log.emit(&events(0..3));
    let audit = format!(
        "src: {}, dst: {}, manage: {{stream: true}}",
        log.yaml(),
        log.yaml().replace("events", "standby-events")
    );
    let site = TestSite::new(
        "iam",
        &format!(
            "pipelines:\n- {{name: state, src: {}, dst: {}}}\n- {{name: audit, {audit}}}",
            old.yaml(),
            new.yaml()
        ),
    );
    let policies = |verb| -> [Value; 2] {
        let lines = site.run(verb, &["--print-iam", "--json"]).stdout;
        lines
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap()["policy"].take())
            .collect::<Vec<_>>()
            .try_into()
            .unwrap()
    };
    let enforce = |policy: &Value| {
        server
            .service
            .simulate("options", &json!({ "policy": policy }))
    };
    let is_denied = |call, body: Value| {
        server
            .service
            .call(call, &body)
            .body
            .to_string()
            .contains("AccessDenied")
    };
    let put = |table: &str| json!({"TableName": table, "Item": teleport_key("/roles/new")});
    let [driftless, servers] = policies("check");

    enforce(&driftless);
    assert!(is_denied("PutItem", put(&old.table)));
    site.done("check", &[]);
    let running = site.start("run", &[]);
    site.wait("both replicas are complete", PATIENCE, || {
        streams(&site).iter().all(|one| one["consistent"] == true)
    });
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    enforce(
        &serde_json::from_str(&driftless.to_string().replace("UpdateItem", "GetItem")).unwrap(),
    );
    assert_says(&site.run("promote", &["--dry-run"]), 2, &["--print-iam"]);
    enforce(&driftless);
    site.done("promote", &[]);

    enforce(&servers);
    site.done("gate", &[]);
    assert!(!is_denied("PutItem", put("standby-events")));
    assert!(!is_denied(
        "DeleteItem",
        json!({"TableName": new.table, "Key": teleport_key("/none")})
    ));
    assert!(!is_denied(
        "Query",
        json!({"TableName": "standby-events", "IndexName": "timesearchV2"})
    ));
    assert!(
        is_denied("PutItem", put(&old.table))
            && is_denied("CreateTable", json!({"TableName": new.table}))
    );

    enforce(&driftless);
    assert_says(&site.run("failback", &[]), 2, &["failback --print-iam"]);
    enforce(&policies("failback")[0]);
    site.done("failback", &[]);
    site.done("promote", &[]);
}
