//! Checks imports between layers, pure files, and where code may print, start tasks or use atomics.
//!
//! ```text
//! main ─▶ cli ─▶ commands ─▶ engine   ─▶ {source, sink, store, convert, pool} ─▶ model ─▶ std
//!                 ├────────▶ journal  ─▶ {source, sink, store, convert, pool} ─▶ model
//!                 ├────────▶ filter   ─▶ {source, sink, store, convert, pool} ─▶ model
//!                 └────────▶ backends ─▶ {source, sink, store, convert, pool} ─▶ model
//! ```
//! The test finds paths anywhere in code, not only in `use` lines, and resolves `super::`.

use crate::lines::Source;
use crate::{programs, report, sources};

/// The contracts between the engine and the backends, and the modules that they use.
const CONTRACTS: &[&str] =
    &["backoff", "error", "model", "pool", "source", "sink", "store", "convert", "ledger", "without"];

/// The paths that a module may use, each as its first part or its first two parts. `None` if it may use all.
fn may_name(module: &[String]) -> Option<Vec<String>> {
    let first = module.first().map_or("lib", String::as_str);
    let mut allowed: Vec<&str> = match first {
        "error" => vec![],
        "model" => vec!["model", "error"],
        "ledger" => vec!["model", "error"],
        "without" => CONTRACTS.to_vec(),
        "backoff" | "failpoint" => vec![],
        "pool" | "source" | "sink" | "store" | "convert" => CONTRACTS.to_vec(),
        "telemetry" => vec!["telemetry", "model", "error"],
        "engine" => [CONTRACTS, &["engine", "failpoint", "telemetry"]].concat(),
        // The list of all backends, and what connects a backend with it.
        "backends" if module.len() == 1 => [CONTRACTS, &["backends", "yaml"]].concat(),
        "backends" if module.len() == 2 && module[1] != "memory" => [CONTRACTS, &["backends::Registration"]].concat(),
        "backends" if module.len() == 3 && ["settings", "endpoint"].contains(&&*module[2]) => {
            [CONTRACTS, &["backends::endpoint", "telemetry", "yaml"]].concat()
        }
        "backends" if module.len() == 3 && module[2] == "convert" => [CONTRACTS, &["backends::converters"]].concat(),
        "backends" => {
            [CONTRACTS, &["backends::conditional", "backends::tail", "aws", "failpoint", "telemetry", "tls", "yaml"]]
                .concat()
        }
        "journal" => [CONTRACTS, &["journal", "failpoint", "telemetry"]].concat(),
        "filter" => [CONTRACTS, &["filter", "telemetry"]].concat(),
        "audit" => [CONTRACTS, &["audit"]].concat(),
        "objects" => [CONTRACTS, &["objects", "aws", "yaml"]].concat(),
        "aws" => vec!["error", "model"],
        "listen" => vec!["listen"],
        "tls" => vec!["error"],
        // The configuration knows which rules a filter can have, but not how the filter applies them.
        "config" => vec![
            "config",
            "yaml",
            "error",
            "model",
            "backends::ALL",
            "backends::HAS_ALL_BACKENDS",
            "backends::endpoint",
            "filter::rules",
            "filter::classes",
            "objects::layout",
            "objects::settings",
        ],
        "yaml" => vec!["yaml", "error", "model"],
        "commands" => [
            CONTRACTS,
            &["commands", "engine", "filter", "backends::endpoint", "backends::converters", "journal", "config"],
            &["audit", "failpoint", "objects", "telemetry", "yaml"],
        ]
        .concat(),
        "cli" => return None,
        "main" => vec!["cli"],
        // lib.rs only lists the modules.
        "lib" => vec![],
        _ => vec![],
    };
    // The timing is a plain value that imports nothing, so every module may use it.
    allowed.push("timing");
    allowed.sort_unstable();
    let mut allowed: Vec<String> = allowed.into_iter().map(str::to_owned).collect();
    if first == "backends" && module.len() > 1 {
        allowed.push(format!("backends::{}", module[1]));
    }
    Some(allowed)
}

/// The module path of a file in `src`.
fn module_of(path: &str) -> Vec<String> {
    let path = path.strip_prefix("src/").unwrap().strip_suffix(".rs").unwrap();
    let mut parts: Vec<String> = path.split('/').map(str::to_owned).collect();
    if parts.last().is_some_and(|last| last == "mod") {
        parts.pop();
    }
    parts
}

/// Every path of this crate that a file uses: its line, and its first two parts.
fn named_paths(module: &[String], source: &Source) -> Vec<(usize, Vec<String>)> {
    let mut code = Vec::new();
    for (number, line) in source.product() {
        code.extend(line.code.chars().chain(['\n']).map(|c| (number, c)));
    }
    let text: String = code.iter().map(|&(_, c)| c).collect();
    let bytes: Vec<char> = text.chars().collect();
    let mut found = Vec::new();
    for root in ["crate::", "driftless::", "super::"] {
        for (at, _) in text.match_indices(root) {
            let at = text[..at].chars().count();
            let boundary = at == 0 || !(bytes[at - 1].is_alphanumeric() || matches!(bytes[at - 1], '_' | ':'));
            if !boundary {
                continue;
            }
            // `super` is the parent of the file's module, because product code has no inline modules.
            let mut base: Vec<String> = if root == "super::" { module.to_vec() } else { Vec::new() };
            let mut rest = &bytes[at..];
            while rest.starts_with(&['s', 'u', 'p', 'e', 'r', ':', ':']) {
                base.pop();
                rest = &rest[7..];
            }
            if root != "super::" {
                rest = &rest[root.len()..];
            }
            for leaf in tree(rest) {
                let mut path = base.clone();
                path.extend(leaf);
                path.truncate(2);
                found.push((code[at].0, path));
            }
        }
    }
    found
}

/// The leaves of a use tree, each with at most two parts: `a::{b, c::d}` gives `a b` and `a c`.
fn tree(text: &[char]) -> Vec<Vec<String>> {
    let mut rest = text.iter().copied().skip_while(|c| c.is_whitespace()).peekable();
    if rest.peek() != Some(&'{') {
        let name: String = text.iter().skip_while(|c| c.is_whitespace()).take_while(|c| is_word(**c)).collect();
        let skipped = text.iter().take_while(|c| c.is_whitespace()).count() + name.chars().count();
        let after = &text[skipped..];
        if after.starts_with(&[':', ':']) {
            return tree(&after[2..])
                .into_iter()
                .map(|leaf| std::iter::once(name.clone()).chain(leaf).take(2).collect())
                .collect();
        }
        return vec![vec![name]];
    }
    let open = text.iter().position(|&c| c == '{').unwrap();
    let mut leaves = Vec::new();
    let mut depth = 0;
    let mut begin = open + 1;
    for (at, &c) in text.iter().enumerate().skip(open) {
        let closes = c == '}' && depth == 1;
        if (c == ',' && depth == 1) || closes {
            if text[begin..at].iter().any(|&c| is_word(c)) {
                leaves.extend(tree(&text[begin..at]));
            }
            begin = at + 1;
        }
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if closes {
            break;
        }
    }
    leaves
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn layer_findings(path: &str, source: &Source) -> Vec<String> {
    let module = module_of(path);
    let Some(allowed) = may_name(&module) else { return Vec::new() };
    let own = module.first().cloned().unwrap_or_default();
    named_paths(&module, source)
        .into_iter()
        .filter(|(_, named)| {
            let first = named.first().map_or("", String::as_str);
            let two = named.join("::");
            let same_layer = own != "backends" && first == own;
            !same_layer && !allowed.iter().any(|ok| ok == first || ok == &two)
        })
        .map(|(line, named)| format!("{path}:{line}: may not name `{}`", named.join("::")))
        .collect()
}

#[test]
fn each_layer_imports_only_lower_layers() {
    report(sources().iter().flat_map(|(path, source)| layer_findings(path, source)).collect());
}

/// The modules of the engine, from the highest to the lowest. Each may import only lower ones.
const ENGINE_ORDER: &[&str] = &[
    "supervisor",
    "standby",
    "session",
    "phase",
    "claimed_lanes",
    "preflight",
    "pipeline",
    "flow",
    "lane",
    "report",
    "plan",
    "diff",
    "status",
    "retry",
    "clock",
];

/// The modules of the engine that a file of it names.
fn named_in_engine(source: &Source) -> Vec<(usize, String)> {
    let lines = source.product().flat_map(|(number, line)| {
        let paths = line.code.match_indices("crate::engine::").map(|(at, path)| &line.code[at + path.len()..]);
        paths.map(move |rest| (number, rest.chars().take_while(|c| is_word(*c)).collect())).collect::<Vec<_>>()
    });
    lines.collect()
}

#[test]
fn engine_has_no_import_circle() {
    let rank = |module: &str| ENGINE_ORDER.iter().position(|known| *known == module);
    let mut findings = Vec::new();
    for (path, source) in sources() {
        let Some(rest) = path.strip_prefix("src/engine/").filter(|rest| *rest != "mod.rs") else { continue };
        let own = rest.split(['/', '.']).next().unwrap();
        for (number, named) in named_in_engine(source) {
            if rank(own).zip(rank(&named)).is_none_or(|(own, named)| own > named) {
                findings.push(format!("{path}:{number}: `{own}` may not name `{named}`, which is above it"));
            }
        }
    }
    report(findings);
}

/// Whether a file must be pure. Pure files decide but never act, and get time and data as arguments.
fn is_pure(path: &str) -> bool {
    const ENGINE: &[&str] = &[
        "diff/compare.rs",
        "flow/ended_partitions.rs",
        "flow/frontier.rs",
        "flow/window.rs",
        "lane/coalesce.rs",
        "lane/mod.rs",
        "lane/route.rs",
        "lane/take.rs",
        "plan.rs",
        "retry.rs",
        "standby.rs",
    ];
    const BACKENDS: &[&str] = &[
        "audit.rs",
        "wire.rs",
        "shape.rs",
        "rowcodec.rs",
        "kvrow.rs",
        "translate.rs",
        "body.rs",
        "time.rs",
        "convert.rs",
        "log.rs",
        "format.rs",
        "codec.rs",
        "records.rs",
        "pieces.rs",
        "crypt.rs",
        "frame.rs",
        "layout.rs",
        "recovery_point.rs",
        "offset.rs",
        "position.rs",
        "lineage.rs",
        "version.rs",
        "columns.rs",
    ];
    let name = path.rsplit('/').next().unwrap();
    path.starts_with("src/model/")
        || path.starts_with("src/convert")
        || path == "src/backends/kafka/state.rs"
        || path == "src/audit/conversion.rs"
        || ["src/ledger.rs", "src/objects/layout.rs", "src/commands/objects/schedule.rs"].contains(&path)
        || (path.starts_with("src/commands/init/") && name != "mod.rs")
        || (path.starts_with("src/filter/") && name != "wrappers.rs")
        || (path.starts_with("simulator/src/") && !["main.rs", "server.rs"].contains(&name))
        || path.strip_prefix("src/engine/").is_some_and(|name| ENGINE.contains(&name))
        || ((path.starts_with("src/backends/") || path.starts_with("src/journal/"))
            && (path.contains("/wire/") || BACKENDS.contains(&name)))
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
    "thread::",
    "std::fs",
    "std::net",
    "std::process",
    "std::env",
    "Uuid::new_v4",
    "RandomState",
    "failpoint",
];

#[test]
fn pure_files_use_no_clock_randomness_or_io() {
    let mut findings = Vec::new();
    for (path, source) in programs().iter().filter(|(path, _)| is_pure(path)) {
        for (number, line) in source.product() {
            for word in IMPURE.iter().filter(|word| line.code.contains(**word)) {
                findings.push(format!("{path}:{number}: a pure file does without `{}`", word.trim()));
            }
        }
    }
    report(findings);
}

#[test]
fn only_the_command_line_writes_to_the_terminal() {
    const PRINTING: &[&str] = &["println!", "print!", "eprintln!", "eprint!", "stdout()", "stderr()"];
    let mut findings = Vec::new();
    for (path, source) in sources().iter().filter(|(path, _)| !path.starts_with("src/cli/")) {
        for (number, line) in source.product() {
            if let Some(word) = PRINTING.iter().find(|word| line.code.contains(**word)) {
                findings.push(format!("{path}:{number}: `{word}` belongs to src/cli; return a value instead"));
            }
        }
    }
    report(findings);
}

/// Files that may start tasks or threads, each with the reason. All other code runs in the task of its caller.
const SPAWNERS: &[(&str, &str)] = &[
    ("src/engine/lane/host.rs", "a lane runs on a thread of its own"),
    ("src/cli/", "the runtime, the status server, signals"),
    ("src/commands/", "one task per pipeline"),
    ("src/journal/relay/", "a capture runs whether or not a stream follows it, and waiting for a disk blocks"),
    ("src/journal/past/", "reading a disk blocks"),
    ("src/objects/pass.rs", "checksums of several objects are computed at once"),
    ("src/objects/folder.rs", "reading and writing files blocks"),
    ("src/listen.rs", "connections are handled in parallel"),
    ("src/backends/sqlite/store.rs", "reading a file blocks"),
    ("src/backends/sqlite/tail.rs", "a file is watched, which blocks"),
    ("src/backends/sqlite/writer.rs", "a connection that writes lives on one thread"),
    ("src/backends/tail.rs", "a source is read whether or not a batch is taken"),
    ("src/backends/dynamodb/stream/pages.rs", "pages arrive while another one is passed on"),
    ("src/backends/conditional/writer.rs", "several commits are in flight"),
    ("src/backends/kafka/client.rs", "the calls of librdkafka block"),
    ("src/backends/etcd/writer.rs", "repairs leases beside the commits"),
    ("src/backends/postgres/conn/", "a connection is driven beside its users"),
    ("src/backends/postgres/writer/", "commits of a lane continue after their caller has returned"),
    ("src/backends/postgres/stream/receiver.rs", "feedback must not depend on the sink"),
    (
        "src/backends/postgres/stream/sequences.rs",
        "sequences are read beside the stream, and a batch never waits for it",
    ),
    ("src/backends/postgres/stream/watch.rs", "the source is watched even while no batch is taken"),
    ("src/backends/postgres/stream/spool.rs", "writing a file blocks"),
];

#[test]
fn only_known_files_start_tasks_or_threads() {
    const SPAWNING: &[&str] =
        &["tokio::spawn", "task::spawn", "spawn_blocking", "thread::spawn", "thread::Builder", "JoinSet"];
    let mut findings = Vec::new();
    let known = |path: &str| SPAWNERS.iter().any(|(place, _)| path.starts_with(place));
    for (path, source) in sources().iter().filter(|(path, _)| !known(path)) {
        for (number, line) in source.product() {
            if let Some(word) = SPAWNING.iter().find(|word| line.code.contains(**word)) {
                findings
                    .push(format!("{path}:{number}: `{word}`, and the file is not in the list of who may start tasks"));
            }
        }
    }
    report(findings);
}

#[test]
fn each_atomic_access_explains_its_ordering() {
    const ORDERINGS: &[&str] =
        &["Ordering::Relaxed", "Ordering::Acquire", "Ordering::Release", "Ordering::AcqRel", "Ordering::SeqCst"];
    let mut findings = Vec::new();
    for (path, source) in sources() {
        for (number, line) in source.product() {
            let explained =
                source.lines[number.saturating_sub(4)..number].iter().any(|l| l.comment.contains("ORDERING:"));
            if ORDERINGS.iter().any(|word| line.code.contains(word)) && !explained {
                findings
                    .push(format!("{path}:{number}: an atomic access without `// ORDERING:` within three lines above"));
            }
        }
    }
    report(findings);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(path: &str, code: &str) -> Vec<String> {
        let source = Source::parse(code);
        named_paths(&module_of(path), &source).into_iter().map(|(_, path)| path.join("::")).collect()
    }

    #[test]
    fn paths_are_found_in_grouped_imports_and_in_expressions() {
        assert_eq!(names("src/commands/run.rs", "use crate::model::{Batch, Op};"), ["model::Batch", "model::Op"]);
        assert_eq!(
            names("src/commands/run.rs", "use crate::{\n    engine,\n    backends::{sqlite::x, memory},\n};"),
            ["engine", "backends::sqlite", "backends::memory"]
        );
        assert_eq!(names("src/commands/run.rs", "let a = crate::pool::Pool::new();"), ["pool::Pool"]);
    }

    #[test]
    fn super_paths_are_resolved() {
        assert_eq!(names("src/backends/sqlite/tail.rs", "use super::super::postgres::wire;"), ["backends::postgres"]);
        assert_eq!(names("src/backends/sqlite/mod.rs", "use super::memory;"), ["backends::memory"]);
    }

    #[test]
    fn imports_in_comments_strings_and_tests_are_ignored() {
        let code = "// crate::engine\nlet a = \"crate::engine\";\n#[cfg(test)]\nmod tests { use crate::engine; }";
        assert!(names("src/model/batch.rs", code).is_empty());
    }

    #[test]
    fn backend_may_import_neither_the_engine_nor_another_backend() {
        let found = |path: &str, code: &str| layer_findings(path, &Source::parse(code)).len();
        assert_eq!(found("src/backends/sqlite/tail.rs", "use crate::backends::sqlite::body; use super::time;"), 0);
        assert_eq!(found("src/backends/sqlite/tail.rs", "use crate::backends::postgres;"), 1);
        assert_eq!(found("src/backends/sqlite/tail.rs", "use crate::engine::lane;"), 1);
        assert_eq!(found("src/engine/lane/mod.rs", "use crate::backends::memory;"), 1);
        assert_eq!(found("src/model/batch.rs", "use crate::source::Source;"), 1);
        assert_eq!(found("src/engine/lane/mod.rs", "use crate::{cli, commands};"), 2);
    }
}
