//! What a later release may store: each format with its next version. The program must refuse it, and change nothing.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_testkit::until::PATIENCE;

use super::fixture::{FixtureSite, fixtures, reproducible_etcd};

fn unpack(name: &str) -> FixtureSite {
    FixtureSite::unpack(&fixtures().join("0.1.0"), name)
}

/// Fails unless each command exits with 2 and one error that has the `text`, and leaves the `files` alone.
#[track_caller]
fn assert_refused(fixture: &FixtureSite, commands: &[&str], text: &str, files: &str) {
    let checksums = format!("sha256sum {files}");
    let before = fixture.sh(&checksums);

    for command in commands {
        let refused = fixture.run(&format!(
            "timeout {} driftless {command}",
            PATIENCE.as_secs()
        ));
        let errors: Vec<_> = refused
            .stderr
            .lines()
            .filter(|line| line.starts_with("driftless: "))
            .collect();
        assert!(
            refused.code == Some(2) && matches!(errors[..], [error] if error.contains(text)),
            "{command}: {:?}\n{}{}",
            refused.code,
            refused.stdout,
            refused.stderr
        );
        assert_eq!(fixture.sh(&checksums), before, "{command}");
    }
}

/// Fails unless `run` logs the `text`, goes on, and leaves the `files` alone.
#[track_caller]
fn assert_run_reports(fixture: &FixtureSite, text: &str, files: &str) {
    let checksums = format!("sha256sum {files}");
    let before = fixture.sh(&checksums);

    let site = &fixture.site;
    let running = site.start("run", &[]);
    site.wait("the log names the format", PATIENCE, || {
        site.log().contains(text)
    });
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    assert_eq!(fixture.sh(&checksums), before);
}

const NEWER_RECORD: &str =
    "has format 3, and this version knows only format 2; use the version that wrote it";

fn with_newer_control_record(file: &str) -> FixtureSite {
    let fixture = unpack("failed-back");
    let sql =
        "update driftless_control set record = json_set(record, '$.format', 3) where record <> ''";
    fixture.sh(&format!(r#"sqlite3 {file} "{sql}""#));
    fixture
}

#[test]
fn a_replica_with_a_newer_control_record_is_not_written() {
    let replica = "a/sqlite.db";
    let fixture = with_newer_control_record(replica);
    assert_refused(&fixture, &["clone", "failback"], NEWER_RECORD, replica);
    assert_run_reports(&fixture, NEWER_RECORD, replica);
}

#[test]
fn a_newer_control_record_opens_no_gate() {
    let primary = "b/sqlite.db";
    let fixture = with_newer_control_record(primary);
    assert_refused(&fixture, &["gate", "failback"], NEWER_RECORD, primary);
}

#[test]
fn a_newer_manifest_is_refused() {
    let fixture = unpack("copied");
    fixture.sh(
        r#"sqlite3 b/sqlite.db "update driftless_pipeline set manifest = json_set(manifest, '$.format', 3)""#,
    );
    let commands = ["clone", "promote"];
    assert_refused(&fixture, &commands, NEWER_RECORD, "b/sqlite.db");
    assert_run_reports(&fixture, NEWER_RECORD, "b/sqlite.db");
}

#[test]
fn newer_records_of_a_log_are_refused() {
    let mut fixture = unpack("following");
    fixture.use_etcd(reproducible_etcd());
    fixture.sh(r#"bash source.sh; sed -i 's/^{"format":2/{"format":3/' audit-b/.driftless.json"#);
    let files = "audit-b/.driftless.json audit-b/*.log";
    assert_refused(&fixture, &["clone -p audit"], NEWER_RECORD, files);
}

/// CRC-32C, bit by bit.
fn checksum(bytes: &[u8]) -> u32 {
    let mut sum = u32::MAX;
    for byte in bytes {
        sum ^= u32::from(*byte);
        for _ in 0..8 {
            sum = (sum >> 1) ^ (0x82f6_3b78 * (sum & 1));
        }
    }
    !sum
}

/// Gives a segment the version 2, with a valid checksum of its head.
fn raise_version_of_segment(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[8] = 2;
    let sum = checksum(&bytes[..72]);
    bytes[72..76].copy_from_slice(&sum.to_le_bytes());
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn a_newer_journal_is_refused_and_not_taken_for_damage() {
    let fixture = unpack("failed-back");
    let segments = "state/cluster/journal*/*.segment";
    for segment in fixture.sh(&format!("ls {segments}")).lines() {
        raise_version_of_segment(&fixture.site.folder().join(segment));
    }

    let commands = ["history", "restore --to sqlite://$FOLDER/new"];
    let text = "it has format 2, but this version of driftless reads only format 1";
    assert_refused(&fixture, &commands, text, segments);
    assert_run_reports(&fixture, text, segments);
}

/// Gives an object of a backup the version 2, with a valid signature of its manifest.
fn raise_version_of_object(fixture: &FixtureSite, name: &str) {
    let path = fixture.site.folder().join(name);
    let mut bytes = std::fs::read(&path).unwrap();
    let stanza = fixture.sh(&format!("grep -a '^-> driftless 1 ' {name}"));
    let manifest = stanza.split(' ').nth(3).unwrap();

    let signed = [&b"2"[..], &BASE64_STANDARD.decode(manifest).unwrap()].concat();
    std::fs::write(fixture.site.folder().join("signed"), signed).unwrap();
    let signature = fixture.sh(
        r#"openssl dgst -sha256 -r -hmac "driftless backup $(age-keygen -y identity)" signed | cut -c1-64"#,
    );

    let newer = format!("-> driftless 2 {manifest} {signature}");
    let start = bytes
        .windows(stanza.len())
        .position(|window| window == stanza.as_bytes())
        .unwrap();
    bytes.splice(start..start + stanza.len(), newer.bytes());
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn a_backup_that_a_newer_version_has_continued_is_refused() {
    let fixture = unpack("failed-back");
    let newest = fixture.sh("ls bucket/log/* | tail -n 1");
    raise_version_of_object(&fixture, &newest);

    let commands = [
        "restore --from file://$FOLDER/bucket --identity identity --to sqlite://$FOLDER/new",
        "history --identity identity",
        "backup verify",
        "backup",
    ];
    let text = "a newer version of driftless has written it";
    assert_refused(&fixture, &commands, text, "bucket/log/*");
    assert_run_reports(&fixture, text, "bucket/log/*");
}

#[test]
fn a_newer_cache_counts_as_none() {
    let fixture = unpack("promoted");
    fixture.sh(r#"sed -i 's/^{"format":2/{"format":3/' state/cluster/*.json"#);
    fixture.sh(r#"grep '"format":3' state/cluster/state.json"#);
    fixture.assert_transcript();
}
