//! `driftless init` as an operator calls it: the file that it creates, its messages and its exit code.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use driftless_testkit::program::CommandOutput;

const PLANTED: &str = "planted-password-of-init-7e21";

const EKS: &str = "chartMode: aws\naws: {region: us-east-1, backendTable: backend, auditLogTable: events, \
                   sessionRecordingBucket: tapes, backups: true}\n";

/// Runs `init` in `folder`, where `cluster` is the text of the file `in.yaml`.
fn init(folder: &Path, cluster: &str, options: &str) -> CommandOutput {
    std::fs::write(folder.join("in.yaml"), cluster).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_driftless"));
    let output = command
        .args(["init", "-vv"])
        .args(options.split(' '))
        .current_dir(folder)
        .env("XDG_DATA_HOME", folder.join("data-home"))
        .stdin(Stdio::null());
    let output = output.output().unwrap();
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(
        !stdout.contains(PLANTED) && !stderr.contains(PLANTED),
        "a secret: {stdout}{stderr}"
    );
    CommandOutput {
        code: output.status.code(),
        stdout,
        stderr,
    }
}

#[track_caller]
fn assert_refused(finished: &CommandOutput, expected: &str) {
    let CommandOutput {
        code,
        stdout,
        stderr,
    } = finished;
    assert_eq!(
        (*code, stdout.as_str(), stderr.lines().count()),
        (Some(2), "", 1),
        "{stderr}"
    );
    assert!(
        stderr.starts_with("driftless: ") && stderr.contains(expected),
        "{stderr}"
    );
}

#[test]
fn a_password_goes_only_into_a_new_private_file() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = format!(
        "teleport: {{storage: {{type: postgresql, conn_string: 'postgres://u:{PLANTED}@a/d'}}}}"
    );
    let options = "--teleport-config in.yaml --to sqlite:///standby/backend";
    assert_refused(
        &init(folder.path(), &cluster, options),
        "it holds a password; add `-o FILE`",
    );

    let options = format!("{options} -o out.yaml");
    let CommandOutput {
        code,
        stdout,
        stderr,
    } = init(folder.path(), &cluster, &options);
    assert_eq!(
        (code, stdout.lines().next()),
        (Some(0), Some("wrote out.yaml with these pipelines: state")),
        "{stderr}"
    );
    assert!(
        stderr.contains("not copied: the recordings") && stderr.contains("`--to-recordings`"),
        "{stderr}"
    );
    assert!(
        stderr.ends_with("  driftless check -c out.yaml\n  driftless run -c out.yaml\n"),
        "{stderr}"
    );
    let file = folder.path().join("out.yaml");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert!(std::fs::read_to_string(&file).unwrap().contains(PLANTED));

    std::fs::write(&file, "edited").unwrap();
    assert_refused(
        &init(folder.path(), &cluster, &options),
        "cannot write out.yaml: the file exists",
    );
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "edited");
}

#[test]
fn bad_input_ends_with_one_sentence_and_creates_no_file() {
    let folder = tempfile::tempdir().unwrap();
    let lacks_a_table = "teleport: {storage: {type: dynamodb, region: us-east-1}}";
    for (cluster, options, expected) in [
        (
            EKS,
            "--helm-values none.yaml --standby us-west-2",
            "cannot read none.yaml: there is no such file",
        ),
        (
            EKS,
            "--teleport-config in.yaml --standby us-west-2",
            "pass it with `--helm-values`",
        ),
        (
            EKS,
            &format!("--helm-values in.yaml --standby postgresql://u:{PLANTED}@b/d"),
            "cannot read `--standby`: it must be",
        ),
        (
            EKS,
            "--helm-values in.yaml --to us-west-2",
            "use `--standby`",
        ),
        (
            EKS,
            "--helm-values in.yaml --standby in.yaml",
            "the destination is the source itself",
        ),
        (
            &format!("teleport: \"{PLANTED}\\q\""),
            "--teleport-config in.yaml --standby /mnt",
            "line 1: not valid YAML",
        ),
        (
            lacks_a_table,
            "--teleport-config in.yaml --standby us-west-2",
            "for in.yaml: `table_name` is missing in `src`",
        ),
    ] {
        assert_refused(
            &init(folder.path(), cluster, &format!("{options} -o out.yaml")),
            expected,
        );
        assert!(!folder.path().join("out.yaml").exists());
    }
}

#[test]
fn without_a_terminal_only_the_option_enables_streams() {
    let folder = tempfile::tempdir().unwrap();
    for (option, is_enabled) in [("", false), (" --enable-streams", true), (" --yes", true)] {
        let finished = init(
            folder.path(),
            EKS,
            &format!("--helm-values in.yaml --standby us-west-2{option}"),
        );
        assert_eq!(finished.code, Some(0), "{}", finished.stderr);
        assert_eq!(
            finished
                .stdout
                .lines()
                .any(|line| line.trim_start().starts_with("manage:")),
            is_enabled
        );
        assert_eq!(
            finished.stderr.contains("--enable-streams"),
            !is_enabled,
            "{}",
            finished.stderr
        );
    }
}

#[test]
fn each_chart_mode_gives_a_valid_configuration() {
    let folder = tempfile::tempdir().unwrap();
    let athena =
        "athenaURL: 'athena://a.b?locationS3=s3://long/events&largeEventsS3=s3://short/large'";
    let azure = "chartMode: azure\nazure: {databaseHost: a, databaseUser: u, sessionRecordingStorageAccount: \
                 a.blob.core.windows.net}";
    let gcp = "chartMode: gcp\ngcp: {projectId: p, backendTable: b, auditLogTable: a, sessionRecordingBucket: tapes}";
    let retention = "auth: {teleportConfig: {teleport: {storage: {retention_period: 1y}}}}";
    for (values, to, pipelines) in [
        (
            &*EKS.replace("auditLogTable: events", athena),
            "us-west-2",
            "state, audit, audit-large-events, recordings",
        ),
        (
            &format!("{EKS}{retention}"),
            "/mnt --to-audit postgresql://b/audit",
            "state, audit, recordings",
        ),
        (
            azure,
            "/mnt --to-audit dynamodb://events?region=us-west-2",
            "state, audit, recordings",
        ),
        (
            gcp,
            "/mnt --to-audit firestore://a?projectID=q",
            "state, audit, recordings",
        ),
        ("chartMode: standalone", "/mnt", "state, audit, recordings"),
    ] {
        let finished = init(
            folder.path(),
            values,
            &format!("--helm-values in.yaml -o out.yaml --standby {to}"),
        );
        assert_eq!(
            finished.stdout.lines().next().unwrap_or_default(),
            format!("wrote out.yaml with these pipelines: {pipelines}"),
            "{}",
            finished.stderr
        );
        std::fs::remove_file(folder.path().join("out.yaml")).unwrap();
        drop(std::fs::remove_file(folder.path().join("out-standby.yaml")));
    }
}

/// Runs `init`. Returns the configuration, and the lines that `diff` shows as new in the standby's file.
fn standby(cluster: &str, options: &str) -> (String, Vec<String>) {
    let folder = tempfile::tempdir().unwrap();
    crate::support::output::assert_says(
        &init(folder.path(), cluster, &format!("{options} -o out.yaml")),
        0,
        &["wrote out-standby.yaml"],
    );
    assert_eq!(
        folder
            .path()
            .join("out-standby.yaml")
            .metadata()
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    let diff = Command::new("diff")
        .args(["in.yaml", "out-standby.yaml"])
        .current_dir(folder.path())
        .output()
        .unwrap();
    let diff = String::from_utf8(diff.stdout).unwrap();
    let lines = |sign| {
        diff.lines()
            .filter_map(|line| Some(line.strip_prefix(sign)?.trim().replace('"', "")))
            .collect::<Vec<_>>()
    };
    assert!(lines('<').len() <= lines('>').len(), "{diff}");
    (
        std::fs::read_to_string(folder.path().join("out.yaml")).unwrap(),
        lines('>'),
    )
}

fn teleport_yaml(storage: &[&str]) -> String {
    format!(
        "# ours\nteleport:\n  storage:\n    {}\nauth_service:\n  session_recording: off\n  tokens: ['node:{PLANTED}']\n",
        storage.join("\n    ")
    )
}

#[test]
fn the_standby_gets_the_clusters_own_file_with_other_addresses() {
    let aws = [
        "region: us-east-1",
        "auto_scaling: true",
        "continuous_backups: true",
        "retention_period: 7y",
        "use_fips_endpoint: false",
        "audit_events_uri: ['dynamodb://events', 'stdout://']",
        "audit_sessions_uri: s3://tapes/a",
    ];
    let moved = [
        "region: us-west-2",
        "auto_scaling: false",
        "audit_sessions_uri: s3://tapes-us-west-2/a",
    ];
    let (config, changed) = standby(
        &teleport_yaml(&[&["type: dynamodb", "table_name: state"], &aws[..]].concat()),
        "--teleport-config in.yaml --standby us-west-2",
    );
    assert!(
        changed == moved && config.matches("retention_period: \"7y\"").count() == 2,
        "{changed:?} {config}"
    );
    let (_, changed) = standby(
        &teleport_yaml(&aws),
        "--teleport-config in.yaml --standby us-west-2 --to sqlite:///b",
    );
    assert_eq!(
        changed,
        [&moved[..], &["type: sqlite", "path: /b"]].concat()
    );
    assert_eq!(
        standby(
            &teleport_yaml(&["type: sqlite"]),
            "--teleport-config in.yaml --standby /mnt"
        )
        .1,
        ["data_dir: /mnt"]
    );

    let postgres = teleport_yaml(&[
        "type: postgresql",
        "conn_string: postgresql://a/state",
        "auth_mode: gcp-cloudsql",
        "gcp_connection_name: p:east:a",
        "audit_events_uri: postgresql://a/audit#retention_period=61320h&cleanup_interval=2h",
    ]);
    let options =
        "--teleport-config in.yaml --to-audit postgresql://b/audit --to postgresql://b/state";
    assert_refused(
        &init(tempfile::tempdir().unwrap().path(), &postgres, options),
        "gcp_connection_name=",
    );
    let (_, changed) = standby(
        &postgres,
        &format!("{options}#auth_mode=gcp-cloudsql&gcp_connection_name=p:west:b"),
    );
    assert_eq!(
        changed,
        [
            "conn_string: postgresql://b/state",
            "gcp_connection_name: p:west:b",
            "audit_events_uri: postgresql://b/audit#retention_period=61320h&cleanup_interval=2h",
            "audit_sessions_uri: file:///var/lib/teleport/log/records"
        ]
    );
}

#[test]
fn values_are_taken_out_of_the_manifests_of_flux_and_argo() {
    let values = "{chartMode: aws, aws: {region: us-east-1, backendTable: state, auditLogTable: events, sessionRecordingBucket: tapes}}";
    let options = "--helm-values in.yaml --standby us-west-2 -o out.yaml";
    for manifest in [
        format!("kind: HelmRepository\n---\nkind: HelmRelease\nspec:\n  values: {values}\n"),
        format!("kind: Application\nspec: {{source: {{helm: {{valuesObject: {values}}}}}}}"),
        format!(
            "kind: Application\nspec:\n  sources:\n  - ref: git\n  - helm:\n      values: |\n        {}\n",
            values[1..values.len() - 1].replacen(", ", "\n        ", 1)
        ),
    ] {
        let folder = tempfile::tempdir().unwrap();
        crate::support::output::assert_says(&init(folder.path(), &manifest, options), 0, &[]);
        let standby = std::fs::read_to_string(folder.path().join("out-standby.yaml")).unwrap();
        assert!(
            standby.contains("tapes-us-west-2") && !standby.contains("spec"),
            "{standby}"
        );
    }

    let partial =
        format!("kind: HelmRelease\nspec: {{valuesFrom: [{{name: more}}], values: {values}}}");
    assert_refused(
        &init(tempfile::tempdir().unwrap().path(), &partial, options),
        "`valuesFrom`",
    );
}

#[test]
fn stores_without_tls_get_the_keys_that_each_program_demands() {
    let cluster = teleport_yaml(&["audit_sessions_uri: s3://rec?endpoint=http://minio.svc:9000"]);
    let (config, _) = standby(&cluster, "--teleport-config in.yaml --standby /srv/replica");
    assert!(config.contains("minio.svc:9000&insecure=true"), "{config}");

    let (_, changed) = standby(
        &teleport_yaml(&["type: sqlite"]),
        "--teleport-config in.yaml --to etcd://127.0.0.1:2379/teleport?insecure=true --to-audit postgresql://b/audit",
    );
    for key in [
        "insecure: true",
        "audit_sessions_uri: file:///var/lib/teleport/log/records",
    ] {
        assert!(changed.iter().any(|line| line == key), "{changed:?}");
    }
}

#[test]
fn helm_values_are_read_as_the_chart_reads_them() {
    let values = "chartMode: aws\naws:\n  region: us-east-1\n  backendTable: unused\n  auditLogTable: events\n  sessionRecordingBucket: tapes\n\
        teleportConfig: {teleport: {storage: {table_name: real}}}\n";
    for values in [
        values.to_owned(),
        format!(
            "teleport-cluster:\n  {}\n",
            values.trim_end().replace('\n', "\n  ")
        ),
    ] {
        let (config, changed) = standby(
            &values,
            "--helm-values in.yaml --standby us-west-2 --gate-image image",
        );
        assert!(
            config.matches("table_name: \"real\"").count() == 2 && !config.contains("unused"),
            "{config}"
        );
        assert_eq!(
            changed[..5],
            [
                "region: us-west-2",
                "backendTable: real",
                "sessionRecordingBucket: tapes-us-west-2",
                "auth:",
                "initContainers:"
            ]
        );
    }
}

#[test]
fn a_backup_may_go_to_a_longer_prefix_of_the_same_etcd() {
    let etcd = teleport_yaml(&[
        "type: etcd",
        "peers: ['https://a:2379']",
        "prefix: teleport",
        "tls_ca_file: /ca",
        "dial_timeout: 5000000000",
    ]);
    let (config, changed) = standby(
        &etcd,
        "--teleport-config in.yaml --to etcd://a:2379/teleport-v18-backup",
    );
    assert!(
        changed == ["prefix: /teleport-v18-backup"] && config.matches("/ca").count() == 2,
        "{changed:?} {config}"
    );
}

/// Returns the configuration and the standby's file that `init` writes for `cluster`.
#[track_caller]
fn both_files(cluster: &str, options: &str) -> [String; 2] {
    let folder = tempfile::tempdir().unwrap();
    let done = init(
        folder.path(),
        cluster,
        &format!("{options} -o clone.yaml --enable-streams"),
    );
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    ["clone.yaml", "clone-standby.yaml"]
        .map(|name| std::fs::read_to_string(folder.path().join(name)).unwrap())
}

#[test]
fn the_standbys_file_keeps_what_belongs_to_the_cluster_and_not_to_the_machine() {
    let cluster = "teleport:\n  nodename: auth-1\n  storage:\n    type: postgresql\n    \
        conn_string: 'host=a dbname=d pool_max_conns=20'\n    audit_sessions_uri: gs://tapes/records?projectID=acme\n";
    let options = "--teleport-config in.yaml --to postgresql://u@b/d --to-recordings gs://tapes-2";
    let [config, standby] = both_files(cluster, options);
    assert!(config.contains("gs://tapes/records"), "{config}");
    for expected in [
        "b/d?pool_max_conns=20",
        "gs://tapes-2?projectID=acme",
        "cluster_name: \"auth-1\"",
    ] {
        assert!(standby.contains(expected), "{standby}");
    }
    assert!(!standby.contains("nodename"), "{standby}");
}

#[test]
fn athenas_results_move_to_the_standbys_region() {
    let athena = "athena://db.events?locationS3=s3://log/events&queryResultsS3=s3://results/q";
    let cluster = format!(
        "teleport: {{storage: {{type: dynamodb, region: us-east-1, table_name: state, audit_events_uri: '{athena}', \
         audit_sessions_uri: 's3://tapes'}}}}"
    );
    let [_, standby] = both_files(&cluster, "--teleport-config in.yaml --standby us-west-2");
    assert!(standby.contains("results-us-west-2"), "{standby}");
}

#[test]
fn no_configuration_leaves_out_the_state_or_reads_a_folder_of_another_pod() {
    let folder = tempfile::tempdir().unwrap();
    for (backend, why) in [
        ("consul", "`storage.type` is consul"),
        (
            "postgresql, conn_string: 'host=a'",
            "not copied: the cluster state",
        ),
    ] {
        let cluster = format!(
            "teleport: {{storage: {{type: {backend}, region: us-east-1, audit_sessions_uri: 's3://tapes'}}}}"
        );
        assert_refused(
            &init(
                folder.path(),
                &cluster,
                "--teleport-config in.yaml --standby us-west-2",
            ),
            why,
        );
    }

    let values = "clusterName: c\nauth: {teleportConfig: {teleport: {storage: {type: postgresql, conn_string: 'host=a'}}}}";
    let options =
        "--helm-values in.yaml --to postgresql://u@b/d --backup-to s3://backups?region=us-west-2";
    let [config, _] = both_files(values, options);
    assert!(
        !config.contains("name: audit") && config.contains("only the auth server's"),
        "{config}"
    );
}

#[test]
fn a_replica_and_a_backup_are_added_to_an_existing_file() {
    let site = driftless_testkit::program::TestSite::new("added", "");
    let folder = site.folder();
    let source = driftless_testkit::teleport::SqliteDb::create(
        folder.join("data/backend"),
        &crate::support::cluster::cluster_items(),
    );
    let cluster = format!(
        "teleport: {{data_dir: {}}}\nauth_service: {{cluster_name: example.com}}",
        folder.join("data").display()
    );
    let backup = format!(
        "--backup-to {} --recipient {}",
        site.bucket(),
        site.recipient()
    );
    let run = |options: &str| {
        let done = init(folder, &cluster, options);
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        assert!(!done.stdout.contains("AGE-SECRET"), "{}", done.stdout);
    };
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).unwrap();

    run(&format!("--teleport-config in.yaml {backup} -o first.yaml"));
    run(&format!(
        "--teleport-config in.yaml {backup} --to sqlite://{}/mixed -o mixed.yaml",
        folder.display()
    ));
    let program = env!("CARGO_BIN_EXE_driftless");
    for command in ["clone -p state", "promote -p state --servers-stopped"] {
        crate::support::backup::sh(&site, &format!("'{program}' {command} -c mixed.yaml"));
    }
    assert_refused(
        &init(folder, &cluster, "--reverse -c mixed.yaml"),
        "it has only a backup",
    );
    let before = read("first.yaml");
    let add_replica = format!(
        "--teleport-config in.yaml --standby {} --add-to first.yaml",
        folder.join("replica").display()
    );
    run(&add_replica);
    let after = read("first.yaml");
    let mut lines = after.lines();
    assert!(
        before.lines().all(|old| lines.any(|new| new == old)),
        "{after}"
    );
    assert_eq!(after.matches("dst:").count(), 3, "{after}");
    assert!(read("first-standby.yaml").contains("replica"));
    assert_refused(&init(folder, &cluster, &add_replica), "has a `dst` already");

    std::fs::write(
        site.config(),
        format!(
            "# mine\nname: mine\nsrc: {}\ndst: {{type: sqlite, path: copy}}\n",
            source.yaml()
        ),
    )
    .unwrap();
    run(&format!("{backup} --add-to {}", site.config().display()));
    site.done("backup", &[]);
    site.done("backup verify", &["-i", "identity"]);
}
