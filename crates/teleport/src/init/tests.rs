//! Tests of the whole way from a cluster's file to the text of its configuration.

use driftless_core::yaml::ProcessEnvironment;
use driftless_core::yaml::variable_expansion::expand;
use driftless_core::yaml::yaml_tree::{self, YamlValue};
use driftless_core::yaml::yaml_writer::map;
use ordered_yaml_map::OrderedYamlMap;

use super::*;

const EKS: &str = "chartMode: aws\nclusterName: example.com\naws:\n  region: us-east-1\n  backendTable: backend\n  \
                   sessionRecordingBucket: tapes\n  athenaURL: ''\n  readMinCapacity: null\n";
const TABLE: &str = "  auditLogTable: events\n";
const ATHENA: &str = "auth:\n  aws:\n    athenaURL: athena://db.events?locationS3=s3%3A%2F%2Flong%2Fevents&\
                      largeEventsS3=s3://short/large&queueURL=https://sqs/queue\n";
const GKE: &str = "chartMode: gcp\ngcp: {projectId: p, backendTable: b, auditLogTable: a, sessionRecordingBucket: tapes}";

fn aks(name: &str) -> String {
    format!(
        "chartMode: azure\nazure: {{databaseHost: {name}.db, databaseUser: a@b, sessionRecordingStorageAccount: \
         {name}.blob.core.windows.net}}"
    )
}

fn storage(keys: &str) -> String {
    format!("teleport:\n  storage: {{{keys}}}\n")
}

/// Returns the configuration for a cluster. `to` is a region, a folder, the text of the standby's file, or empty.
fn try_init(cluster: &str, to: &str, options: &[(&str, &str)]) -> Result<InitOutput> {
    let values = |name| {
        options
            .iter()
            .filter(move |(option, _)| *option == name)
            .map(|(_, value)| *value)
    };
    let to_audit: Vec<String> = values("audit").map(str::to_owned).collect();
    let request = InitRequest {
        host: "auth-1",
        backup: None,
        journal_key: Path::new("/keys/journal.key"),
        input: (ClusterFileFormat::HelmValues, Path::new("in\nput")),
        standby: None,
        to_state: values("state").next(),
        to_audit: &to_audit,
        to_recordings: values("recordings").next(),
        output: None,
        gate_image: None,
    };
    let to = match to {
        "" => None,
        to if to.contains(": ") => Some(StandbyLocation::Cluster(Box::new(ClusterStores::parse(
            "standby", to, None,
        )?))),
        to => Some(destination(to)?),
    };
    let plan = ConfigPlan::new(
        &ClusterStores::parse("input", cluster, None)?,
        to.as_ref(),
        &request,
    )?;
    Ok(config_text::write(
        &plan,
        &request,
        values("streams").next().is_some(),
        Vec::new(),
    ))
}

/// Returns each pipeline of a configuration as a map.
fn pipelines(written: &InitOutput) -> Vec<YamlValue> {
    let top =
        OrderedYamlMap::of(&yaml_tree::parse("output", &written.text).unwrap().value).unwrap();
    assert_eq!(
        top.iter().map(|(key, _)| key).collect::<Vec<_>>(),
        ["state_dir", "journal", "pipelines"]
    );
    let Some(YamlValue::List(nodes)) = top.get("pipelines") else {
        panic!("no pipelines: {}", written.text)
    };
    nodes.iter().map(|node| node.value.clone()).collect()
}

/// Compares each pipeline, in one line and without quotes. Each warning must contain its text in `warnings`.
#[track_caller]
fn assert_init(
    cluster: &str,
    to: &str,
    options: &[(&str, &str)],
    expected: &[&str],
    warnings: &[&str],
) {
    let written = try_init(cluster, to, options).unwrap();
    let one_line = |pipeline: YamlValue| {
        let YamlValue::Map(keys) = pipeline else {
            panic!("a pipeline is not a map")
        };
        let line = map(keys.iter())
            .replace('"', "")
            .replace("{ ", "{")
            .replace(" }", "}");
        line["{name: ".len()..line.len() - 1].to_owned()
    };
    assert_eq!(
        pipelines(&written)
            .into_iter()
            .map(one_line)
            .collect::<Vec<_>>(),
        expected
    );
    assert_eq!(
        written.warnings.len(),
        warnings.len(),
        "{:#?}",
        written.warnings
    );
    let comments: Vec<_> = written
        .text
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix("# "))
        .collect();
    for (warning, expected) in written.warnings.iter().zip(warnings) {
        assert!(warning.contains(expected), "{warning}");
        assert!(comments.join(" ").contains(expected), "{}", written.text);
    }
}

const EKS_STATE: &str = "state, src: {type: dynamodb, table_name: backend, region: us-east-1}, \
                         dst: {type: dynamodb, table_name: backend, region: us-west-2}";
const EKS_RECORDINGS: &str = "recordings, src: {type: objects, layout: recordings, uri: s3://tapes?region=us-east-1}, \
                              dst: {type: objects, layout: recordings, uri: s3://tapes-us-west-2?region=us-west-2}";

#[test]
fn eks_with_dynamodb_gets_a_stream_only_with_consent() {
    let audit = "audit, src: {type: dynamodb, layout: audit, table_name: events, region: us-east-1}, \
                 dst: {type: dynamodb, layout: audit, table_name: events, region: us-west-2}";
    let values = format!("{EKS}{TABLE}");
    let recordings = format!("{EKS_RECORDINGS}, announced_by: audit");
    assert_init(
        &values,
        "us-west-2",
        &[],
        &[EKS_STATE, audit, &recordings],
        &["`--enable-streams`"],
    );
    let managed = format!("{audit}, manage: {{stream: true}}");
    assert_init(
        &values,
        "us-west-2",
        &[("streams", "")],
        &[EKS_STATE, &managed, &recordings],
        &[],
    );
}

#[test]
fn eks_with_athena_copies_both_locations_and_announces_nothing() {
    let expected = [
        EKS_STATE,
        "audit, src: {type: objects, layout: athena, uri: s3://long/events?region=us-east-1}, \
         dst: {type: objects, layout: athena, uri: s3://long-us-west-2/events?region=us-west-2}",
        "audit-large-events, src: {type: objects, layout: raw, uri: s3://short/large?region=us-east-1}, \
         dst: {type: objects, layout: raw, uri: s3://short-us-west-2/large?region=us-west-2}",
        EKS_RECORDINGS,
    ];
    let values = format!("{EKS}  auditLogMirrorOnStdout: true\n{ATHENA}");
    assert_init(
        &values,
        "us-west-2",
        &[],
        &expected,
        &["queue, Glue table and consumer lock", "in stdout"],
    );
    let both = try_init(
        &format!("{EKS}{TABLE}  auditLogPrimaryBackend: athena\n{ATHENA}"),
        "us-west-2",
        &[],
    )
    .unwrap();
    assert_eq!(
        both.pipelines,
        [
            "state",
            "audit",
            "audit-large-events",
            "audit-2",
            "recordings"
        ]
    );
    assert!(both.text.contains("announced_by: audit-2\n"));
}

#[test]
fn new_tables_keep_their_settings_but_nothing_of_the_old_region() {
    let values = format!(
        "{EKS}  backups: true\n  dynamoAutoScaling: true\n  writeMinCapacity: 5\n{TABLE}auth:\n  teleportConfig:\n    \
         teleport:\n      storage:\n        retention_period: 2y\n        buffer_size: 9\n        \
         audit_events_uri: dynamodb://log?endpoint=vpce-1.dynamodb.us-east-1.vpce.amazonaws.com\n        \
         audit_sessions_uri: s3://tapes/a?sse_kms_key=k&endpoint=minio:9000&region=eu-west-1\n"
    );
    let table = "billing_mode: provisioned, continuous_backups: true, auto_scaling: true, write_min_capacity: 5";
    let expected = [
        &format!("{}, {table}}}", EKS_STATE.trim_end_matches('}')),
        &format!(
            "audit, src: {{type: dynamodb, layout: audit, table_name: log, region: us-east-1, endpoint: \
             https://vpce-1.dynamodb.us-east-1.vpce.amazonaws.com, retention_period: 2y}}, dst: {{type: \
             dynamodb, layout: audit, table_name: log, region: us-west-2, {table}, retention_period: 2y}}, \
             manage: {{stream: true}}"
        ),
        "recordings, src: {type: objects, layout: recordings, uri: s3://tapes/a?sse_kms_key=k&endpoint=minio:9000&\
         region=eu-west-1}, dst: {type: objects, layout: recordings, uri: s3://tapes-us-west-2/a?endpoint=minio:9000&\
         region=us-west-2}, announced_by: audit",
    ];
    let warnings = [
        "the public endpoint",
        "has no `sse_kms_key`",
        "has the source's endpoint",
    ];
    assert_init(
        &values,
        "us-west-2",
        &[("streams", "")],
        &expected,
        &warnings,
    );
}

#[test]
fn azure_goes_to_the_stores_in_the_standbys_values() {
    let side = |name: &str, database: &str| {
        format!(
            "conn_string: postgresql://a%40b@{name}.db/teleport_{database}?sslmode=verify-full, auth_mode: azure"
        )
    };
    let [state, audit] = [("state", "", "backend"), ("audit", "layout: audit, ", "audit")].map(|(name, layout, db)| {
        let src = side("east", db);
let dst = side("west", db);
        format!("{name}, src: {{type: postgresql, {layout}{src}}}, dst: {{type: postgresql, {layout}{dst}}}")
    });
    let recordings = "recordings, src: {type: objects, layout: recordings, uri: azblob://east.blob.core.windows.net}, \
                      dst: {type: objects, layout: recordings, uri: azblob://west.blob.core.windows.net}, \
                      announced_by: audit";
    assert_init(
        &aks("east"),
        &aks("west"),
        &[],
        &[&state, &audit, recordings],
        &[],
    );
}

#[test]
fn gcp_is_copied_into_another_project() {
    let recordings = "recordings, src: {type: objects, layout: recordings, uri: gs://tapes?projectID=p&credentialsPath=\
                      /etc/teleport-secrets/gcp-credentials.json}, dst: {type: objects, layout: recordings, uri: \
                      gs://other?projectID=p}, announced_by: audit";
    let pipeline = |name: &str, layout: &str, collection: &str| {
        let [src, dst] = ["p", "q"].map(|project| {
            format!(
                "{{type: firestore, {layout}project_id: {project}, collection_name: {collection}, \
                 credentials_path: /etc/teleport-secrets/gcp-credentials.json}}"
            )
        });
        format!("{name}, src: {src}, dst: {dst}")
    };
    let to = [
        ("state", "firestore://b?projectID=q"),
        ("audit", "firestore://a?projectID=q"),
        ("recordings", "gs://other?projectID=p"),
    ];
    let state = pipeline("state", "", "b");
    let audit = pipeline("audit", "layout: audit, ", "a");
    assert_init(
        GKE,
        "",
        &to,
        &[&state, &audit, recordings],
        &["needs the file in `credentials"; 5],
    );
}

#[test]
fn missing_keys_mean_teleports_defaults() {
    let files = |dir: &str| {
        [
            format!(
                "state, src: {{type: sqlite, path: {dir}/backend}}, dst: {{type: sqlite, path: /mnt/a b/backend}}"
            ),
            format!(
                "audit, src: {{type: files, layout: audit, data_dir: {dir}}}, \
                 dst: {{type: files, layout: audit, data_dir: /mnt/a b}}"
            ),
            format!(
                "recordings, src: {{type: objects, layout: recordings, uri: file://{dir}/log/records}}, \
                 dst: {{type: objects, layout: recordings, uri: file:///mnt/a%20b/log/records}}, announced_by: audit"
            ),
        ]
    };
    for (cluster, dir) in [
        ("clusterName: example.com", "/var/lib/teleport"),
        ("auth_service: {enabled: yes}", "/var/lib/teleport"),
        (
            "teleport: {data_dir: /data/, storage: {type: dir}}",
            "/data",
        ),
        (
            "chartMode: scratch\nauth: {teleportConfig: {teleport: {data_dir: /data}}}",
            "/data",
        ),
    ] {
        assert_init(
            cluster,
            "/mnt/a b/",
            &[],
            &files(dir).each_ref().map(String::as_str),
            &[],
        );
    }
}

#[test]
fn each_audit_store_takes_a_destination_of_its_own_type_first() {
    let cluster = storage(
        "type: etcd, peers: ['a:2379'], prefix: /t/, audit_sessions_uri: 's3://tapes', audit_events_uri: ['stdout://', \
         'dynamodb://events', 'postgres://a/audit#retention_period=24h&cleanup_interval=1h', 'file:///log']",
    );
    let options = [
        ("state", "etcd://b,c:1/u/?tls_ca_file=/ca"),
        ("audit", "postgresql://b/audit#auth_mode=azure"),
    ];
    let expected = [
        "state, src: {type: etcd, peers: [a:2379], prefix: /t/}, \
         dst: {type: etcd, peers: [b, c:1], prefix: /u/, tls_ca_file: /ca}",
        "audit-2, src: {type: postgresql, layout: audit, conn_string: postgres://a/audit, retention_period: 24h}, \
         dst: {type: postgresql, layout: audit, conn_string: postgresql://b/audit, auth_mode: azure, \
         retention_period: 24h}",
        "audit-3, src: {type: files, layout: audit, path: /log}, \
         dst: {type: files, layout: audit, path: /mnt/log}",
        "recordings, src: {type: objects, layout: recordings, uri: s3://tapes}, \
         dst: {type: objects, layout: recordings, uri: file:///mnt/log/records}, announced_by: audit-2",
    ];
    let warnings = [
        "in stdout",
        "add `--to-audit` with dynamodb://, firestore://, postgresql:// or file://",
        "`src` names no region",
    ];
    assert_init(&cluster, "/mnt", &options, &expected, &warnings);
}

#[test]
fn an_option_takes_the_region_of_to() {
    let options = [
        ("state", "dynamodb://other"),
        ("audit", "postgresql://b/audit"),
        ("recordings", "s3://other"),
    ];
    let text = try_init(&format!("{EKS}{TABLE}"), "us-west-2", &options)
        .unwrap()
        .text;
    for expected in [
        "\"other\"\n      region: \"us-west-2\"",
        "\"postgresql://b/audit\"",
        "s3://other?region=us-west-2",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn events_that_never_expire_do_not_expire_in_the_copy() {
    let cluster = storage("audit_events_uri: 'postgres://a/audit#disable_cleanup=true'");
    let text = try_init(&cluster, "", &[("audit", "dynamodb://other")])
        .unwrap()
        .text;
    assert_eq!(
        text.matches("retention_period: \"forever\"").count(),
        2,
        "{text}"
    );
}

#[test]
fn hostile_values_stay_values() {
    let hostile = r#""${file:/etc/shadow} $${A} \"\n    force: true\r\u0085\u2028\u007f\\ # '""#;
    let YamlValue::Text(original) = yaml_tree::parse("", hostile).unwrap().value else {
        panic!("not text")
    };
    let cluster = storage(&format!(
        "type: postgresql, conn_string: {hostile}, auth_mode: {{{hostile}: 1}}"
    ));
    let written = try_init(&cluster, "/mnt/${HOME}\n", &[]).unwrap();
    let state = OrderedYamlMap::of(&pipelines(&written)[0]).unwrap();
    assert_eq!(
        state.iter().map(|(key, _)| key).collect::<Vec<_>>(),
        ["name", "src", "dst"]
    );
    let read = |side, key| {
        expand(
            state.section(side).unwrap().str(key).unwrap(),
            &ProcessEnvironment,
        )
        .unwrap()
    };
    assert_eq!(
        (read("src", "conn_string"), read("dst", "path")),
        (original, "/mnt/${HOME}\n/backend".to_owned())
    );
}

#[test]
fn bad_input_is_named_without_its_value() {
    let eks = format!("{EKS}{TABLE}");
    let secret = "postgresql://u:planted-#1@h/d";
    let long = eks.replace("tapes", &"t".repeat(60));
    assert!(try_init(&long, "us-west-2", &[]).unwrap().warnings[0].contains("63 characters"));
    let no_option = ("", "");
    for (cluster, to, option, expected) in [
        (
            "- a",
            "/mnt",
            no_option,
            "cannot read input: the file is neither",
        ),
        (
            "auth_service: {enabled: no}",
            "/mnt",
            no_option,
            "`auth_service` is not enabled",
        ),
        (
            "teleport: {data_dir: data}",
            "/mnt",
            no_option,
            "`data_dir` must be an absolute path",
        ),
        (
            "teleport: {storage: planted-}",
            "/mnt",
            no_option,
            "`storage` must be a map of keys, found text",
        ),
        (
            "chartMode: custom",
            "/mnt",
            no_option,
            "`chartMode` must be",
        ),
        (EKS, "/mnt", no_option, "`aws.auditLogTable` is missing"),
        (
            &format!("{eks}{ATHENA}"),
            "/mnt",
            no_option,
            "set `aws.auditLogPrimaryBackend`",
        ),
        (
            &storage("audit_events_uri: planted-"),
            "/mnt",
            no_option,
            "`audit_events_uri`: the value must be a URI",
        ),
        (
            &storage("audit_events_uri: 'athena://a.b'"),
            "/mnt",
            no_option,
            "it lacks `locationS3`",
        ),
        (
            &eks,
            "us-east-1",
            no_option,
            "the cluster is in that region",
        ),
        (
            &eks,
            secret,
            no_option,
            "cannot read `--standby`: it must be",
        ),
        (
            &eks,
            "/no/standby.yaml",
            no_option,
            "cannot read `--standby`: it must be",
        ),
        (
            &eks,
            &eks,
            no_option,
            "the destination is the source itself",
        ),
        (
            &eks,
            "",
            ("state", secret),
            "cannot read `--to`: the URI's password seems to contain `#`",
        ),
        (
            &eks,
            "",
            ("state", "s3://bucket"),
            "cannot read `--to`: the URI must begin with dynamodb://",
        ),
        (&eks, "", ("recordings", "file://mnt/a"), "three slashes"),
        (
            &eks,
            "",
            ("audit", "s3://other"),
            "no further audit backend to copy to Athena",
        ),
        ("teleport: {}", "us-west-2", no_option, "add `--to`"),
    ] {
        let error = try_init(cluster, to, &[option])
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        assert!(
            error.contains(expected) && !error.contains("planted-"),
            "{expected}: {error}"
        );
    }
}
