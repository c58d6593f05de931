//! Finds secrets in log texts.
//!
//! Tests plant one word ([`PLANTED`]) in values, keys, passwords and connection strings. They then search logs for it
//! in every encoding that a log could use, and for any connection string. Where logs are kept (`test_size::kept_logs`),
//! `scripts/secrets.sh` repeats the search over the logs of a whole test run. For that search, the library's own logs
//! are saved too, and every server must log a word ([`CANARY`]) that the search has to find.

use std::fs::{File, OpenOptions};
use std::path::Path;
use std::sync::Mutex;

use crate::test_size::{self, PLANTED};

/// A planted word that may appear in logs. If the search finds it, it would find the real secrets too.
pub const CANARY: &str = "planted-canary";

/// A harmless example in one of our messages.
const EXAMPLE: &str = "postgresql://user@host/database";

/// The lines of a text that reveal a secret.
pub fn leaks(text: &str) -> Vec<String> {
    let text = text.replace(CANARY, "").replace(EXAMPLE, "");
    text.lines()
        .filter(|line| tells(line))
        .map(str::to_owned)
        .collect()
}

fn tells(line: &str) -> bool {
    let folded = line.to_ascii_lowercase();
    let hex: String = PLANTED.bytes().map(|byte| format!("{byte:02x}")).collect();
    let numbers: Vec<String> = PLANTED.bytes().map(|byte| byte.to_string()).collect();
    let unspaced = line.replace(", ", ",");
    // Base64 spells a word in three ways, depending on its offset. The letters at the edges depend on the
    // bytes around it.
    let base64 = ["cGxhbnRlZC", "BsYW50ZWQt", "wbGFudGVkL"];
    folded.contains(PLANTED)
        || folded.contains(&hex)
        || unspaced.contains(&numbers.join(","))
        || base64.iter().any(|spelling| line.contains(spelling))
        || ["postgres://", "postgresql://"]
            .iter()
            .any(|scheme| is_followed(&folded, scheme))
        || line.contains("PRIVATE KEY")
        || is_connection_string(&folded)
}

/// Whether anything but a space or the end follows `scheme`. The scheme alone is harmless.
fn is_followed(line: &str, scheme: &str) -> bool {
    line.split(scheme)
        .skip(1)
        .any(|rest| rest.starts_with(|c: char| !c.is_whitespace()))
}

/// Whether the line has two neighbouring `key=value` pairs of libpq, the first of which names a host, port, user,
/// database or password.
fn is_connection_string(line: &str) -> bool {
    let keys = [
        "host", "hostaddr", "port", "user", "dbname", "password", "passfile", "sslmode",
    ];
    let words: Vec<Option<&str>> = line
        .split_whitespace()
        .map(|word| {
            word.split_once('=')
                .map(|(key, _)| key.trim_start_matches(['"', '\'', '`', '(']))
        })
        .collect();
    words.windows(2).any(|pair| match pair {
        [Some(first), Some(second)] => keys[..6].contains(first) && keys.contains(second),
        _ => false,
    })
}

/// Removes the log entries, of one or more lines, that a test's own psql caused.
pub fn of_driftless(server_log: &str) -> String {
    let mut text = String::new();
    let mut ours = true;
    for line in server_log.lines() {
        if line.starts_with("20") {
            ours = !line.contains("] [psql] ");
        }
        if ours {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

/// Saves everything that the library logs in this process, where logs are kept.
pub fn hear_the_library() {
    if let Some(kept) = test_size::kept_logs() {
        let path = kept.join(format!("driftless-library-{}.log", std::process::id()));
        let file = appended(&path);
        let logs = tracing_subscriber::fmt()
            .with_env_filter("warn,driftless=trace")
            .with_ansi(false);
        // An earlier test of this process may have done the same.
        drop(logs.with_writer(Mutex::new(file)).try_init());
    }
}

/// Opens a file for appending.
pub fn appended(path: &Path) -> File {
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .unwrap()
}

#[test]
fn leaks_finds_each_encoding_of_a_secret_and_ignores_harmless_text() {
    for told in [
        "value planted-1",
        "Planted-Password",
        r"(key)=(\x2f706c616e7465642d31)",
        "706C616E7465642D",
        "[112, 108, 97, 110, 116, 101, 100, 45, 49]",
        "[47,112,108,97,110,116,101,100,45]",
        "eyJzIjoicGxhbnRlZC0xIn0=",
        "L3BsYW50ZWQtMQ==",
        "eHhwbGFudGVkLTE=",
        "connect to postgresql://u@h/d",
        "POSTGRES://h",
        "of host=db-1 port=5432",
        "(user=teleport dbname=teleport)",
        "-----BEGIN PRIVATE KEY-----",
        "planted-canary beside planted-1",
    ] {
        assert_eq!(leaks(told).len(), 1, "{told}");
    }
    for fine in [
        "planted-canary",
        "pipeline=planted-canary epoch=1",
        "connect to PostgreSQL at 127.0.0.1:5432: check the user and the password",
        "in the connection string, set sslmode=verify-full, and sslrootcert=<file> or sslrootcert=system",
        "it must be a PostgreSQL connection string such as postgresql://user@host/database",
        "it is neither a postgresql:// URL nor key=value pairs",
        "add target_session_attrs=read-write host=",
        "lane=0 number=3 changes=2 upto=sqlite/7/1 @12",
    ] {
        assert_eq!(leaks(fine), Vec::<String>::new());
    }
}

#[test]
fn log_entries_of_other_clients_are_removed_with_all_their_lines() {
    let log = "2026-01-01 10:00:00.000 UTC [1] LOG:  starting\n\
               2026-01-01 10:00:01.000 UTC [2] [psql] ERROR:  no\n\
               2026-01-01 10:00:01.000 UTC [2] [psql] STATEMENT:  select\n\tplanted-1\n\
               2026-01-01 10:00:02.000 UTC [3] [driftless s] ERROR:  duplicate\n\tplanted-2\n";
    let ours = of_driftless(log);
    assert!(
        !ours.contains("planted-1") && ours.contains("starting"),
        "{ours}"
    );
    assert_eq!(leaks(&ours), ["\tplanted-2"]);
}
