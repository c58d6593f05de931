//! `driftless init` as an operator calls it: the file that it creates, its messages and its exit code.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use driftless_testkit::program::Finished;

const PLANTED: &str = "planted-password-of-init-7e21";

const EKS: &str = "chartMode: aws\naws: {region: us-east-1, backendTable: backend, auditLogTable: events, \
                   sessionRecordingBucket: tapes, backups: true}\n";

/// Runs `init` in `folder`, where `cluster` is the text of the file `in.yaml`.
fn init(folder: &Path, cluster: &str, options: &str) -> Finished {
    std::fs::write(folder.join("in.yaml"), cluster).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_driftless"));
    let output = command.args(["init", "-vv"]).args(options.split(' ')).current_dir(folder).stdin(Stdio::null());
    let output = output.output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(!stdout.contains(PLANTED) && !stderr.contains(PLANTED), "a secret: {stdout}{stderr}");
    Finished { code: output.status.code(), stdout, stderr }
}

#[track_caller]
fn assert_refused(finished: &Finished, expected: &str) {
    let Finished { code, stdout, stderr } = finished;
    assert_eq!((*code, stdout.as_str(), stderr.lines().count()), (Some(2), "", 1), "{stderr}");
    assert!(stderr.starts_with("driftless: ") && stderr.contains(expected), "{stderr}");
}

#[test]
fn a_password_goes_only_into_a_new_private_file() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = format!("teleport: {{storage: {{type: postgresql, conn_string: 'postgres://u:{PLANTED}@a/d'}}}}");
    let options = "--teleport-config in.yaml --to-state sqlite:///standby/backend";
    assert_refused(&init(folder.path(), &cluster, options), "it holds a password; add `-o FILE`");

    let options = format!("{options} -o out.yaml");
    let Finished { code, stdout, stderr } = init(folder.path(), &cluster, &options);
    assert_eq!((code, stdout.as_str()), (Some(0), "wrote out.yaml with these pipelines: state\n"), "{stderr}");
    assert!(stderr.contains("not copied: the recordings") && stderr.contains("`--to-recordings`"), "{stderr}");
    assert!(stderr.ends_with("  driftless check -c out.yaml\n  driftless run -c out.yaml\n"), "{stderr}");
    let file = folder.path().join("out.yaml");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert!(std::fs::read_to_string(&file).unwrap().contains(PLANTED));

    std::fs::write(&file, "edited").unwrap();
    assert_refused(&init(folder.path(), &cluster, &options), "cannot write out.yaml: the file exists");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "edited");
}

#[test]
fn bad_input_ends_with_one_sentence_and_creates_no_file() {
    let folder = tempfile::tempdir().unwrap();
    let lacks_a_table = "teleport: {storage: {type: dynamodb, region: us-east-1}}";
    for (cluster, options, expected) in [
        (EKS, "--helm-values none.yaml --to us-west-2", "cannot read none.yaml: there is no such file"),
        (EKS, "--teleport-config in.yaml --to us-west-2", "pass it with `--helm-values`"),
        (EKS, &format!("--helm-values in.yaml --to postgresql://u:{PLANTED}@b/d"), "cannot read `--to`: it must be"),
        (EKS, "--helm-values in.yaml --to in.yaml", "the destination is the source itself"),
        (&format!("teleport: \"{PLANTED}\\q\""), "--teleport-config in.yaml --to /mnt", "line 1: not valid YAML"),
        (lacks_a_table, "--teleport-config in.yaml --to us-west-2", "`table_name` is missing in `src`"),
    ] {
        assert_refused(&init(folder.path(), cluster, &format!("{options} -o out.yaml")), expected);
        assert!(!folder.path().join("out.yaml").exists());
    }
}

#[test]
fn without_a_terminal_only_the_option_enables_streams() {
    let folder = tempfile::tempdir().unwrap();
    for (option, is_enabled) in [("", false), (" --enable-streams", true)] {
        let finished = init(folder.path(), EKS, &format!("--helm-values in.yaml --to us-west-2{option}"));
        assert_eq!(finished.code, Some(0), "{}", finished.stderr);
        assert_eq!(finished.stdout.lines().any(|line| line.trim_start().starts_with("manage:")), is_enabled);
        assert_eq!(finished.stderr.contains("--enable-streams"), !is_enabled, "{}", finished.stderr);
    }
}

#[test]
fn each_chart_mode_gives_a_valid_configuration() {
    let folder = tempfile::tempdir().unwrap();
    let athena = "athenaURL: 'athena://a.b?locationS3=s3://long/events&largeEventsS3=s3://short/large'";
    let azure = "chartMode: azure\nazure: {databaseHost: a, databaseUser: u, sessionRecordingStorageAccount: \
                 a.blob.core.windows.net}";
    let gcp = "chartMode: gcp\ngcp: {projectId: p, auditLogTable: a, sessionRecordingBucket: tapes}";
    let retention = "auth: {teleportConfig: {teleport: {storage: {audit_retention_period: 1y}}}}";
    for (values, to, pipelines) in [
        (&*EKS.replace("auditLogTable: events", athena), "us-west-2", "state, audit, audit-large-events, recordings"),
        (&format!("{EKS}{retention}"), "/mnt --to-audit postgresql://b/audit", "state, audit, recordings"),
        (azure, "/mnt --to-audit dynamodb://events?region=us-west-2", "state, audit, recordings"),
        (gcp, "/mnt", "recordings"),
        ("chartMode: standalone", "/mnt", "state, audit, recordings"),
    ] {
        let finished = init(folder.path(), values, &format!("--helm-values in.yaml -o out.yaml --to {to}"));
        assert_eq!(
            finished.stdout,
            format!("wrote out.yaml with these pipelines: {pipelines}\n"),
            "{}",
            finished.stderr
        );
        std::fs::remove_file(folder.path().join("out.yaml")).unwrap();
    }
}
