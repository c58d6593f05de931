//! Checks pure files, and where code may print, start tasks or use atomics.

use crate::{programs, report, sources};

/// Whether a file must be pure. Pure files decide but never act, and get time and data as arguments.
fn is_pure(path: &str) -> bool {
    const ENGINE: &[&str] = &[
        "admission.rs",
        "brake.rs",
        "diff/compare.rs",
        "flow/ended_partitions.rs",
        "flow/frontier.rs",
        "flow/changed_key_window.rs",
        "lane/coalesce.rs",
        "lane/mod.rs",
        "lane/router.rs",
        "lane/commit_builder.rs",
        "session_plan.rs",
        "retry.rs",
        "passive_watcher.rs",
    ];
    const BACKENDS: &[&str] = &[
        "audit.rs",
        "table_shape.rs",
        "kv_row.rs",
        "body.rs",
        "time_format.rs",
        "convert.rs",
        "log.rs",
        "log_continuity.rs",
        "format.rs",
        "record_format.rs",
        "codec.rs",
        "records.rs",
        "batch_pieces.rs",
        "record_seal.rs",
        "frame.rs",
        "key_codec.rs",
        "recovery_point.rs",
        "shard_offset.rs",
        "position.rs",
        "shard_lineage.rs",
        "listener.rs",
        "version.rs",
        "columns.rs",
    ];
    let name = path.rsplit('/').next().unwrap();
    let Some((package, file)) = path
        .strip_prefix("crates/")
        .and_then(|path| path.split_once("/src/"))
    else {
        return [
            "src/objects/listing_schedule.rs",
            "src/commands/promote/operator_steps.rs",
            "src/notify/verdict_debounce.rs",
            "src/verdict/mod.rs",
            "src/verdict/verdict_rules.rs",
        ]
        .contains(&path);
    };
    match package {
        "core" => file.starts_with("model/") || file.starts_with("convert") || file == "ledger.rs",
        "engine" => ENGINE.contains(&file),
        "teleport" => ![
            "audit/sink.rs",
            "audit/source.rs",
            "cluster_summary.rs",
            "filter/pseudonymized_source.rs",
            "filter/transforms.rs",
            "live_cluster_guard.rs",
            "init/mod.rs",
            "proxy_lookup.rs",
            "test_cluster.rs",
        ]
        .contains(&file),
        "dynamodb-simulator" => !["main.rs", "server.rs"].contains(&name),
        "backup" => ["download_plan.rs", "format.rs", "json_lines.rs"].contains(&file),
        "journal" if file == "encryption.rs" => true,
        "lifecycle" => true,
        "objects" => file == "layout.rs",
        "kafka" if file == "ledger.rs" => true,
        _ => file.starts_with("wire/") || BACKENDS.contains(&name),
    }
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
        "crates/sqlite/src/writer.rs",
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
        "crates/etcd/src/writer.rs",
        "repairs leases beside the commits",
    ),
    (
        "crates/postgres/src/connect/",
        "a connection is driven beside its users",
    ),
    (
        "crates/postgres/src/writer.rs",
        "commits of a lane continue after their caller has returned",
    ),
    (
        "crates/postgres/src/writer/statement_pipeline.rs",
        "an answer is read while the next statement is sent",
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
