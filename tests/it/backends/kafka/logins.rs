//! TLS and SASL.

use driftless_testkit::kafka::{self, PASSWORD, name, site};
use driftless_testkit::teleport::{SqliteDb, assert_same, items, now_us};

#[test]
#[ignore = "make test-long"]
fn every_login_works_and_a_wrong_one_is_named() {
    let broker = kafka::shared();
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(30));
    let file = |name| broker.certificates.file(name);
    let side = |topic: &str, port: u16, ca, login: &str| {
        let ca = file(ca);
        format!(
            "{{ type: kafka, brokers: ['localhost:{port}'], topic: {topic}, partitions: 1, tls_ca_file: {ca}, {login} }}"
        )
    };
    let sasl = |mechanism, password| {
        format!("sasl_mechanism: {mechanism}, username: copier, password: {password}")
    };
    let logins = [
        (broker.sasl_port, sasl("PLAIN", PASSWORD)),
        (broker.sasl_port, sasl("SCRAM-SHA-512", PASSWORD)),
        (
            broker.sasl_port,
            format!(
                "{}, token_url: '{}'",
                sasl("OAUTHBEARER", PASSWORD),
                kafka::identity_provider()
            ),
        ),
        (
            broker.mutual_port,
            format!(
                "tls_cert_file: {}, tls_key_file: {}",
                file("root.crt"),
                file("root.key")
            ),
        ),
    ];
    let wrong = [
        (
            side(
                "any",
                broker.sasl_port,
                "ca.crt",
                &sasl("SCRAM-SHA-512", "planted-wrong"),
            ),
            "check `sasl_mechanism`",
        ),
        (
            side(
                "any",
                broker.sasl_port,
                "other.crt",
                &sasl("PLAIN", PASSWORD),
            ),
            "check `tls_ca_file`",
        ),
    ];
    let source = &source;
    let folder = folder.path();
    let side = &side;
    std::thread::scope(|scope| {
        for (port, login) in logins {
            scope.spawn(move || {
                let topic = name("login");
                let side = side(&topic, port, "ca.crt", &login);
                let sink = SqliteDb::at(folder.join(&topic));
                site("into", &source.yaml(), &side, "").done("clone", &[]);
                site("from", &side, &sink.yaml(), "").done("clone", &[]);
                assert_same(&source.dump(now_us()), &sink.dump(now_us()));
            });
        }
        for (dst, advice) in wrong {
            scope.spawn(move || {
                // The client reports a refused login only when its request has timed out. `run` retries a mere timeout.
                let site = site("wrong", &source.yaml(), &dst, "");
                site.timing("broker=3s");
                let refused = site.run("run", &["-vvv"]);
                assert!(
                    refused.code == Some(2) && refused.stderr.contains(advice),
                    "{}",
                    refused.stderr
                );
                assert!(!refused.stderr.contains("planted"), "{}", refused.stderr);
            });
        }
    });
}

#[test]
fn a_mistake_in_the_keys_of_a_topic_gets_one_sentence() {
    let cases = [
        (
            "brokers: ['kafka-1'], topic: t",
            "",
            "must be a list of addresses",
        ),
        (
            "brokers: ['k:1'], topic: t, key: planted-short",
            "",
            "must be 32 bytes",
        ),
        (
            "brokers: ['k:1'], topic: t, key: ''",
            "",
            "must be 32 bytes",
        ),
        (
            "brokers: ['k:1'], topic: t.driftless",
            "",
            "not end in `.driftless`",
        ),
        (
            "brokers: ['k:1'], topic: t, format: binary",
            "",
            "belongs in `dst`",
        ),
        (
            "brokers: ['k:1'], topic: t, password: planted",
            "",
            "needs `sasl_mechanism`",
        ),
        (
            "brokers: ['k:1'], topic: t, insecure: true, tls_ca_file: /ca",
            "",
            "turns TLS off",
        ),
        (
            "brokers: ['k:1'], topic: t, tls_ca_file: /missing",
            "",
            "ssl.ca.location",
        ),
        (
            "brokers: ['k:1'], topic: t",
            "rename: [{ from: /a/, to: /b/ }]",
            "rename them in the capture",
        ),
    ];
    for (keys, more, sentence) in cases {
        let refused = site(
            "mistake",
            &format!("{{ type: kafka, {keys} }}"),
            "{ type: sqlite, path: copy }",
            more,
        )
        .run("run", &[]);
        assert!(
            refused.code == Some(2) && refused.stderr.contains(sentence),
            "{keys}: {}",
            refused.stderr
        );
        assert!(
            refused.stderr.lines().count() == 1 && !refused.stderr.contains("planted"),
            "{}",
            refused.stderr
        );
    }
}
