//! Checks pure files, and where code may print, start tasks or use atomics.

use crate::{programs, report, sources};

/// Folders whose files must all be pure, but for [`EXCEPTIONS`]. Pure files decide but never act, and get time and data
/// as arguments.
const PURE_FOLDERS: &[&str] = &[
    "crates/core/src/convert/",
    "crates/core/src/model/",
    "crates/dynamodb-simulator/src/",
    "crates/lifecycle/src/",
    "crates/postgres/src/wire/",
    "crates/teleport/src/",
];

const EXCEPTIONS: &[&str] = &[
    "crates/dynamodb-simulator/src/main.rs",
    "crates/dynamodb-simulator/src/server.rs",
    "crates/teleport/src/audit/sink_transform.rs",
    "crates/teleport/src/audit/source_transform.rs",
    "crates/teleport/src/cluster_summary.rs",
    "crates/teleport/src/filter/filter_transforms.rs",
    "crates/teleport/src/filter/pseudonymized_source.rs",
    "crates/teleport/src/init/mod.rs",
    "crates/teleport/src/live_cluster_guard.rs",
    "crates/teleport/src/proxy_lookup.rs",
    "crates/teleport/src/test_cluster_check.rs",
];

/// The names of files that must be pure in every backend.
const PURE_NAMES: &[&str] = &[
    "audit_codec.rs",
    "column_reader.rs",
    "convert.rs",
    "item_codec.rs",
    "key_codec.rs",
    "row_body.rs",
    "table_definition.rs",
    "time_format.rs",
];

/// The other files that must be pure.
const PURE_FILES: &[&str] = &[
    "crates/backup/src/download_plan.rs",
    "crates/backup/src/json_lines.rs",
    "crates/backup/src/manifest_format.rs",
    "crates/core/src/lane_ownership.rs",
    "crates/dynamodb/src/stream/shard_lineage.rs",
    "crates/dynamodb/src/stream/shard_offset.rs",
    "crates/engine/src/damage_brake.rs",
    "crates/engine/src/diff/row_comparison.rs",
    "crates/engine/src/flow/changed_key_window.rs",
    "crates/engine/src/flow/commit_frontier.rs",
    "crates/engine/src/flow/ended_partitions.rs",
    "crates/engine/src/lane/change_coalescer.rs",
    "crates/engine/src/lane/commit_builder.rs",
    "crates/engine/src/lane/lane_router.rs",
    "crates/engine/src/lane/mod.rs",
    "crates/engine/src/retry_policy.rs",
    "crates/engine/src/session_plan.rs",
    "crates/engine/src/takeover_watcher.rs",
    "crates/engine/src/write_admission.rs",
    "crates/etcd/src/revision_position.rs",
    "crates/etcd/src/version_defects.rs",
    "crates/firestore/src/listen_state_machine.rs",
    "crates/journal/src/batch_subranges.rs",
    "crates/journal/src/frame_codec.rs",
    "crates/journal/src/frame_encryption.rs",
    "crates/journal/src/header_format.rs",
    "crates/journal/src/journal_records.rs",
    "crates/journal/src/pitr/recovery_point.rs",
    "crates/journal/src/record_codec.rs",
    "crates/kafka/src/capture_state.rs",
    "crates/kafka/src/record_format.rs",
    "crates/kafka/src/record_seal.rs",
    "crates/objects/src/object_layout.rs",
    "crates/postgres/src/kv_row.rs",
    "crates/sqlite/src/log_continuity.rs",
    "crates/testkit/src/memory/body.rs",
    "crates/testkit/src/memory/log.rs",
    "src/commands/promote/operator_steps.rs",
    "src/notify/verdict_debounce.rs",
    "src/objects/listing_schedule.rs",
    "src/verdict/mod.rs",
    "src/verdict/verdict_rules.rs",
];

fn is_pure(path: &str) -> bool {
    let is_in_pure_folder = PURE_FOLDERS.iter().any(|folder| path.starts_with(folder));
    let has_pure_name = path.starts_with("crates/") && PURE_NAMES.contains(&file_name(path));

    PURE_FILES.contains(&path)
        || has_pure_name
        || (is_in_pure_folder && !EXCEPTIONS.contains(&path))
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap()
}

/// Otherwise a file that is renamed would no longer be checked.
#[test]
fn the_lists_of_pure_files_name_only_what_exists() {
    let programs = programs();
    let paths = || programs.iter().map(|(path, _)| path);

    let findings = [PURE_FOLDERS, EXCEPTIONS, PURE_NAMES, PURE_FILES]
        .concat()
        .into_iter()
        .filter(|listed| {
            !paths().any(|path| path.starts_with(listed) || file_name(path) == *listed)
        })
        .map(|listed| format!("tests/tidy/effects.rs: there is no {listed}"));
    report(findings.collect());
}

/// Words that a pure file must not contain.
const IMPURE: &[&str] = &[
    "async ",
    ".await",
    "tokio",
    "Instant",
    "SystemTime",
    "Timestamp::now",
    "rand::",
    "fastrand::",
    "getrandom::",
    "thread::",
    "std::fs",
    "std::net",
    "std::process",
    "std::env",
    "Uuid::new_v4",
    "RandomState",
    "failpoint",
];

/// Whether `code` has `word`. A path counts only from its beginning, so that `Operand::Path` is not taken for `rand::`.
fn names(code: &str, word: &str) -> bool {
    code.match_indices(word)
        .any(|(at, _)| !word.ends_with("::") || !code[..at].ends_with(char::is_alphabetic))
}

#[test]
fn pure_files_use_no_clock_randomness_or_io() {
    let mut findings = Vec::new();
    for (path, source) in programs().iter().filter(|(path, _)| is_pure(path)) {
        for (number, line) in source.product() {
            for word in IMPURE.iter().filter(|word| names(&line.code, word)) {
                findings.push(format!(
                    "{path}:{number}: a pure file does without `{}`",
                    word.trim()
                ));
            }
        }
    }
    report(findings);
}

#[test]
fn only_the_command_line_writes_to_the_terminal() {
    const PRINTING: &[&str] = &[
        "println!",
        "print!",
        "eprintln!",
        "eprint!",
        "stdout()",
        "stderr()",
    ];
    let mut findings = Vec::new();
    for (path, source) in sources()
        .iter()
        .filter(|(path, _)| !path.starts_with("src/cli/"))
    {
        for (number, line) in source.product() {
            if let Some(word) = PRINTING.iter().find(|word| line.code.contains(**word)) {
                findings.push(format!(
                    "{path}:{number}: `{word}` belongs to src/cli; return a value instead"
                ));
            }
        }
    }
    report(findings);
}

/// Files that may start tasks or threads, each with the reason. All other code runs in the task of its caller.
const SPAWNERS: &[(&str, &str)] = &[
    (
        "crates/engine/src/lane/lane_executor.rs",
        "a lane runs on a thread of its own",
    ),
    ("src/cli/", "the runtime, the status server, signals"),
    ("src/daemon/pipeline_runner.rs", "one task per pipeline"),
    (
        "src/daemon/verdict_monitor.rs",
        "no pipeline waits for a webhook",
    ),
    (
        "src/backup/",
        "no pipeline waits for a bucket, and reading files blocks",
    ),
    (
        "src/pipeline/",
        "the socket answers while its pipeline is busy",
    ),
    ("src/commands/", "other programs run beside a command"),
    (
        "crates/journal/src/relay/",
        "a capture runs whether or not a stream follows it, and waiting for a disk blocks",
    ),
    ("crates/journal/src/pitr/", "reading a disk blocks"),
    (
        "crates/objects/src/sync_pass.rs",
        "checksums of several objects are computed at once",
    ),
    (
        "crates/objects/src/folder_store.rs",
        "reading and writing files blocks",
    ),
    ("crates/sqlite/src/file_reader.rs", "reading a file blocks"),
    (
        "crates/sqlite/src/stream/change_stream.rs",
        "a file is watched, which blocks",
    ),
    (
        "crates/sqlite/src/lane_writer.rs",
        "a connection that writes lives on one thread",
    ),
    (
        "crates/core/src/background_stream.rs",
        "a source is read whether or not a batch is taken",
    ),
    (
        "crates/dynamodb/src/stream/page_requests.rs",
        "pages arrive while another one is passed on",
    ),
    (
        "crates/core/src/conditional_sink/lane_writer.rs",
        "several commits are in flight",
    ),
    (
        "crates/files/src/log_folder.rs",
        "reading and writing files blocks",
    ),
    (
        "crates/firestore/src/running_listener.rs",
        "a listener outlives the tails that read it",
    ),
    (
        "crates/kafka/src/connect.rs",
        "the calls of librdkafka block",
    ),
    (
        "crates/etcd/src/lane_writer.rs",
        "repairs leases beside the commits",
    ),
    (
        "crates/postgres/src/connect/",
        "a connection is driven beside its users",
    ),
    (
        "crates/postgres/src/lane_writer.rs",
        "commits of a lane continue after their caller has returned",
    ),
    (
        "crates/postgres/src/lane_writer/statement_pipeline.rs",
        "an answer is read while the next statement is sent",
    ),
    (
        "crates/postgres/src/row_reader/open_statements.rs",
        "a migration must not wait until the next page is taken",
    ),
    (
        "crates/postgres/src/session/session_pool.rs",
        "an idle session is closed when it expires",
    ),
    (
        "crates/postgres/src/stream/wal_receiver.rs",
        "feedback must not depend on the sink",
    ),
    (
        "crates/postgres/src/raw/sequences/sequence_replication.rs",
        "sequences are read beside the stream, and a batch never waits for it",
    ),
    (
        "crates/postgres/src/stream/slot_monitor.rs",
        "the source is watched even while no batch is taken",
    ),
    (
        "crates/postgres/src/stream/transaction_spool.rs",
        "writing a file blocks",
    ),
];

#[test]
fn only_known_files_start_tasks_or_threads() {
    const SPAWNING: &[&str] = &[
        "tokio::spawn",
        "task::spawn",
        "spawn_blocking",
        "thread::spawn",
        "thread::Builder",
        "JoinSet",
    ];
    let mut findings = Vec::new();
    let known = |path: &str| SPAWNERS.iter().any(|(place, _)| path.starts_with(place));
    for (path, source) in sources().iter().filter(|(path, _)| !known(path)) {
        for (number, line) in source.product() {
            if let Some(word) = SPAWNING.iter().find(|word| line.code.contains(**word)) {
                findings.push(format!(
                    "{path}:{number}: `{word}`, and the file is not in the list of who may start tasks"
                ));
            }
        }
    }
    report(findings);
}

#[test]
fn each_atomic_access_explains_its_ordering() {
    const ORDERINGS: &[&str] = &[
        "Ordering::Relaxed",
        "Ordering::Acquire",
        "Ordering::Release",
        "Ordering::AcqRel",
        "Ordering::SeqCst",
    ];
    let mut findings = Vec::new();
    for (path, source) in sources() {
        for (number, line) in source.product() {
            let explained = source.lines[number.saturating_sub(4)..number]
                .iter()
                .any(|l| l.comment.contains("ORDERING:"));
            if ORDERINGS.iter().any(|word| line.code.contains(word)) && !explained {
                findings.push(format!(
                    "{path}:{number}: an atomic access without `// ORDERING:` within three lines above"
                ));
            }
        }
    }
    report(findings);
}
