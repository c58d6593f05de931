//! From the Helm values of a cluster on EKS to three running pipelines, their promotion, and the way back.

use std::io::Write as _;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Instant;

use driftless_testkit::audit::{AuditBackend, TestAuditLog, event, events};
use driftless_testkit::boto::DynamoDb;
use driftless_testkit::s3::{S3Server, site};
use driftless_testkit::test_size::figure;
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::cluster::cluster_items;
use crate::support::installation::outlives_promotion;

/// Serves one address for AWS. Passes each connection on to the server of the region and the service in its signature.
fn aws(servers: [(&'static str, String); 4]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let pipe = |mut from: TcpStream, mut to: TcpStream| {
        drop(std::io::copy(&mut from, &mut to));
        drop(to.shutdown(Shutdown::Both));
    };
    let pass_on = move |mut client: TcpStream| {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            std::io::Read::read_exact(&mut client, &mut byte).ok()?;
            head.extend(byte);
        }
        // A request without a signature asks for the time.
        let is_signed_for =
            |(scope, _): &&(&str, String)| String::from_utf8_lossy(&head).contains(scope);
        let (_, url) = servers.iter().find(is_signed_for).unwrap_or(&servers[0]);
        let mut server = TcpStream::connect(url.strip_prefix("http://")?).ok()?;
        server.write_all(&head).ok()?;
        let back_from = server.try_clone().ok()?;
        let back_to = client.try_clone().ok()?;
        std::thread::spawn(move || pipe(back_from, back_to));
        pipe(client, server);
        Some(())
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let pass_on = pass_on.clone();
            std::thread::spawn(move || pass_on(client));
        }
    });
    url
}

#[test]
#[ignore = "make test-long"]
fn helm_values_become_three_pipelines_that_fail_over_together() {
    let east_s3 = S3Server::start();
    let west_s3 = S3Server::start_in("us-west-2");
    let east_log = TestAuditLog::create(AuditBackend::Dynamodb);
    let west_log = TestAuditLog::absent(AuditBackend::Dynamodb);
    let (TestAuditLog::Dynamodb(east), TestAuditLog::Dynamodb(west)) = (&east_log, &west_log)
    else {
        panic!("both logs are tables")
    };
    let state = DynamoDb::create_at(east, "teleport", &cluster_items());
    state.stream(true);
    east_log.emit(&events(0..3));
    east_s3.create("recordings");
    east_s3.put("recordings", "old.tar", b"old");
    let endpoint = aws([
        ("/us-east-1/dynamodb/", east.service.url()),
        ("/us-west-2/dynamodb/", west.service.url()),
        ("/us-east-1/s3/", east_s3.url()),
        ("/us-west-2/s3/", west_s3.url()),
    ]);
    let site = site("cluster", "", &[format!("AWS_ENDPOINT_URL={endpoint}")]);
    let values = site.folder().join("values.yaml");
    let table = &state.table;
    let aws = format!(
        "region: us-east-1, backendTable: {table}, auditLogTable: events, sessionRecordingBucket: recordings"
    );
    std::fs::write(
        &values,
        format!("chartMode: aws\nclusterName: example.com\naws: {{{aws}}}\n"),
    )
    .unwrap();
    std::fs::remove_file(site.config()).unwrap();

    let begun = Instant::now();
    let mut init = Command::new(env!("CARGO_BIN_EXE_driftless"));
    init.args([
        "init",
        "--standby",
        "us-west-2",
        "--enable-streams",
        "--helm-values",
    ])
    .arg(values)
    .arg("-o")
    .arg(site.config())
    .env("XDG_DATA_HOME", site.folder());
    assert!(init.output().unwrap().status.success());
    assert_eq!(site.done("check", &[])["errors"], 0);
    let running = site.start("run", &[]);
    let follows =
        |pipeline: &Value| pipeline["state"] == "following" && pipeline["consistent"] == true;
    let following = || {
        site.done("status", &[])["pipelines"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|one| follows(one))
            .count()
    };
    site.wait("three pipelines follow their sources", PATIENCE, || {
        following() == 3
    });
    figure(
        "whole-cluster",
        format!(
            "init, check and run: three pipelines follow after {:.1} s",
            begun.elapsed().as_secs_f64()
        ),
    );

    let key = format!("{}.tar", event(3)["sid"].as_str().unwrap());
    east_s3.put("recordings", &key, b"new");
    east_log.emit(&events(3..10));
    site.wait("the recording arrives", PATIENCE, || {
        west_s3.folder("recordings-us-west-2").join(&key).exists()
    });
    east_s3.put("recordings", "unannounced.tar", b"last");
    let promoted = site.run("promote", &["--json"]);
    let receipts: Vec<Value> = promoted
        .stdout
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(
        (promoted.code, receipts.len()),
        (Some(0), 4),
        "{}",
        promoted.stderr
    );
    assert_eq!(
        receipts[0]["storage"]["audit_events_uri"],
        json!(["dynamodb://events?region=us-west-2"])
    );
    assert_eq!(
        receipts[0]["storage"]["audit_sessions_uri"],
        "s3://recordings-us-west-2?region=us-west-2"
    );
    assert_eq!(receipts[0]["replica_errors"], json!([]));
    assert_eq!(
        (&receipts[0]["standby_errors"], &receipts[0]["warnings"]),
        (&json!([]), &json!([]))
    );
    assert_eq!(
        (
            &receipts[2]["objects"]["count"],
            &receipts[2]["data_at_risk_seconds"]
        ),
        (&json!(3), &json!(0.0))
    );
    outlives_promotion(&site, running);
    assert_eq!(west.items(table), east.items(table));
    west_log.assert_holds(&events(0..10));
    driftless_testkit::s3::assert_same(
        &east_s3.remote("recordings"),
        &west_s3.remote("recordings-us-west-2"),
    );

    let file = site.folder().join("back.yaml");
    let mut reverse = site.command("init --reverse", &[]);
    assert!(
        reverse
            .stdout(std::fs::File::create(&file).unwrap())
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(
        file.metadata().unwrap().permissions().mode() & 0o777,
        0o600,
        "as private as the original"
    );
    let back = std::fs::read_to_string(file).unwrap();
    assert!(
        back.contains("announced_by: \"audit-back\"") && back.contains("name: \"recordings-back\""),
        "{back}"
    );
}
