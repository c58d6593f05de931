//! The real program's answers to bad input: one clear sentence, the documented exit code, no secret, no damage.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use driftless_testkit::program::{CommandOutput, TestSite};
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::PATIENCE;

/// A password that must not appear in any output.
const PLANTED: &str = "planted-password-in-a-config-51c9";

fn backend(dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    let sql = "create table kv (key TEXT NOT NULL PRIMARY KEY, modified INTEGER NOT NULL, expires DATETIME, value BLOB, \
               revision TEXT NOT NULL DEFAULT \"\");\
               create table events (id INTEGER PRIMARY KEY, type TEXT NOT NULL, created INTEGER NOT NULL, kv_key TEXT NOT NULL, \
               kv_modified INTEGER NOT NULL, kv_expires DATETIME, kv_value BLOB, kv_revision TEXT NOT NULL DEFAULT \"\");\
               insert into kv values ('/a', 1, null, 'value', '');";
    let status = Command::new("sqlite3")
        .arg(dir.join("sqlite.db"))
        .arg(sql)
        .status()
        .unwrap();
    assert!(status.success());
    // Teleport gives the file this mode.
    std::fs::set_permissions(
        dir.join("sqlite.db"),
        std::fs::Permissions::from_mode(0o600),
    )
    .unwrap();
}

/// The single error line that the program prints.
fn sentence(finished: &CommandOutput) -> &str {
    assert!(
        !format!("{}{}", finished.stdout, finished.stderr).contains(PLANTED),
        "a secret: {}",
        finished.stderr
    );
    let mut lines = finished
        .stderr
        .lines()
        .filter(|line| line.starts_with("driftless: "));
    let line = lines
        .next()
        .unwrap_or_else(|| panic!("no error line: {}", finished.stderr));
    assert_eq!(lines.next(), None, "the error must be one line");
    assert!(
        !finished.stderr.contains("panicked") && !finished.stderr.contains("stack backtrace"),
        "{}",
        finished.stderr
    );
    line.strip_prefix("driftless: ").unwrap()
}

#[test]
fn a_configuration_error_is_one_sentence_with_exit_code_2() {
    let site = TestSite::new("bad-config", "");
    let config = site.config().display().to_string();
    let url = format!("postgresql://u:{PLANTED}@h/d");
    for (yaml, said) in [
        (
            format!("src: {{type: postgresql, conn_string: '{url}'}}\n"),
            "line 1: `dst` is missing",
        ),
        (
            format!("src: {{type: postgresql, conn: '{url}'}}\n"),
            "line 1: `conn_string` is missing in `src`",
        ),
        (
            format!("src: {{type: postgresql, colour: red, conn_string: '{url}'}}\n"),
            "line 1: unknown key `colour` in `src`",
        ),
        (
            format!("src: {{type: postgresql, conn_string: ['{url}']}}\n"),
            "line 1: `conn_string` in `src` must be text, found a list",
        ),
        (
            format!("src: {{type: postgresql, conn_string: \"{url}\\q\"}}\n"),
            "line 1: not valid YAML: ",
        ),
        (
            format!("src: '{url}'\n"),
            "line 1: `src` must be a map of keys, found text",
        ),
        (
            format!("src: {{type: firestore, project_id: '{url}', collection_name: t}}\n"),
            "line 1: `project_id` in `src` must be a name",
        ),
        ("parallel: lots\n".into(), "line 1: `src` is missing"),
        (
            "src: {type: sqlite, path: /nowhere}\ndst: {type: sqlite, path: b}\nparallel: lots\n"
                .into(),
            "line 3: `parallel` must be a whole number",
        ),
    ] {
        site.configure(&yaml);
        for verb in [
            "run",
            "clone",
            "verify",
            "status",
            "check",
            "forget --slot-only",
        ] {
            let finished = site.run(verb, &[]);
            assert_eq!(finished.code, Some(2), "{verb}: {}", finished.stderr);
            let expected = format!("cannot read {config} {said}");
            assert!(
                sentence(&finished).starts_with(&expected),
                "{verb}: {}\nexpected {expected}",
                finished.stderr
            );
            assert_eq!(finished.stdout, "");
        }
    }
    let missing = Command::new(env!("CARGO_BIN_EXE_driftless"))
        .args(["run", "-c", "/nowhere/clone.yaml"])
        .output()
        .unwrap();
    assert_eq!(missing.status.code(), Some(2));
    let said = String::from_utf8(missing.stderr).unwrap();
    assert_eq!(
        said,
        "driftless: cannot read configuration /nowhere/clone.yaml: there is no such file\n"
    );
}

#[test]
fn with_json_the_error_is_one_object() {
    let site = TestSite::new("bad-json", "src: 3\n");
    let finished = site.run("status", &["--json"]);
    assert_eq!((finished.code, finished.stdout.as_str()), (Some(2), ""));
    let line = finished.stderr.lines().last().unwrap();
    let error: serde_json::Value = serde_json::from_str(line).unwrap();
    assert_eq!(
        (&error["event"], &error["exit"]),
        (&"error".into(), &2.into())
    );
    assert!(
        error["message"]
            .as_str()
            .unwrap()
            .contains("`src` must be a map of keys"),
        "{error}"
    );
}

#[test]
fn wrong_usage_is_exit_code_2_and_help_is_0() {
    let run = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_driftless"));
        let output = command
            .args(args)
            .env_remove("DRIFTLESS_CONFIG")
            .output()
            .unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        (
            output.status.code(),
            text(output.stdout),
            text(output.stderr),
        )
    };
    for args in [
        &["run"][..],
        &["dance"],
        &["run", "-c", "x", "--frobnicate"],
        &["verify", "-c", "x", "--takeover"],
        &[],
    ] {
        let (code, stdout, stderr) = run(args);
        assert_eq!((code, stdout.as_str()), (Some(2), ""), "{args:?}");
        assert!(
            stderr.contains("--help") || stderr.contains("Usage"),
            "{args:?}: {stderr}"
        );
    }
    for args in [
        &["--help"][..],
        &["run", "--help"],
        &["--version"],
        &["help", "verify"],
        &["completions", "bash"],
    ] {
        let (code, stdout, stderr) = run(args);
        assert_eq!((code, stderr.as_str()), (Some(0), ""), "{args:?}");
        assert!(stdout.contains("driftless"), "{args:?}: {stdout}");
    }
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(run(&["man", folder.path().to_str().unwrap()]).0, Some(0));
    assert!(folder.path().join("driftless-promote.1").is_file());
    let (code, _, stderr) = run(&["man", "/no/such/folder"]);
    assert!(
        code == Some(2) && stderr.contains("/no/such/folder"),
        "{stderr}"
    );
}

#[test]
fn mistaken_sqlite_paths_are_refused_with_a_hint() {
    let site = TestSite::new("paths", "");
    let dir = site.folder();
    backend(&dir.join("teleport/backend"));
    backend(&dir.join("teleport/proc"));
    std::os::unix::fs::symlink(dir.join("teleport/backend"), dir.join("linked")).unwrap();
    let meant = dir.join("teleport/backend").display().to_string();
    for (src, dst, said) in [
        (
            "teleport",
            "copy",
            "which is probably the path that was meant",
        ),
        (
            "teleport/backend/sqlite.db",
            "copy",
            "`path` must be a directory, not a file",
        ),
        (
            "teleport/proc",
            "copy",
            "it holds the identity of the Teleport process, which must never be copied",
        ),
        ("nowhere", "copy", "there is no such file"),
        (
            "teleport/backend",
            "teleport/backend",
            "`src` and `dst` are the same SQLite file",
        ),
        (
            "teleport/backend",
            "linked",
            "`src` and `dst` are the same SQLite file",
        ),
        (
            "teleport/backend",
            "teleport",
            "this is Teleport's data directory",
        ),
    ] {
        let path = |name: &str| dir.join(name).display().to_string();
        site.configure(&format!(
            "src: {{type: dir, path: {}}}\ndst: {{type: sqlite, path: {}}}\n",
            path(src),
            path(dst)
        ));
        for verb in ["run", "clone", "status"] {
            let finished = site.run(verb, &[]);
            if (verb, src) == ("status", "nowhere") {
                // When the source is lost, the operator still has to see what the copy holds.
                assert!(
                    finished.code == Some(0) && finished.stdout.contains("nothing was copied yet")
                );
                continue;
            }
            assert_eq!(finished.code, Some(2), "{verb}: {}", finished.stderr);
            assert!(
                sentence(&finished).contains(said),
                "{src} to {dst}: {}",
                finished.stderr
            );
        }
        let names_it = said.contains("probably");
        let finished = site.run("check", &[]);
        let all = finished.stdout.clone() + &finished.stderr;
        assert!(
            matches!(finished.code, Some(1 | 2)) && all.contains(said),
            "{all}"
        );
        assert!(!names_it || all.contains(&meant), "{all}");
    }
    for made in ["copy", "nowhere", "teleport/sqlite.db"] {
        assert!(
            !dir.join(made).try_exists().unwrap(),
            "{made} must not be created"
        );
    }
}

#[test]
fn status_and_check_create_nothing() {
    let site = TestSite::new("look", "");
    let dir = site.folder();
    backend(&dir.join("source"));
    backend(&dir.join("full"));
    let route = |dst: &str, rest: &str| {
        let path = |name: &str| dir.join(name).display().to_string();
        site.configure(&format!(
            "src: {{type: dir, path: {}}}\ndst: {{type: sqlite, path: {}}}\n{rest}",
            path("source"),
            path(dst)
        ));
    };
    route("copy", "");
    let status = site.status();
    assert_eq!(
        (&status["name"], &status["state"]),
        (&"sqlite-to-sqlite".into(), &"stopped".into())
    );
    assert_eq!(
        (
            &status["consistent"],
            &status["epoch"],
            &status["lag_changes"]
        ),
        (&false.into(), &0.into(), &serde_json::Value::Null)
    );
    assert_ne!(status["head"], "");
    let table = site.run("status", &[]).stdout;
    assert!(
        table.contains("\nPIPELINE ") && table.contains("nothing was copied yet"),
        "{table}"
    );
    assert_eq!(site.done("check", &[])["errors"], 0);
    assert!(!dir.join("copy").try_exists().unwrap() && !dir.join("state").try_exists().unwrap());

    route("full", "");
    let finished = site.run("check", &["--json"]);
    assert_eq!(finished.code, Some(1));
    let finding: serde_json::Value =
        serde_json::from_str(finished.stdout.lines().next().unwrap()).unwrap();
    let what = finding["what"].as_str().unwrap();
    assert!(
        what.contains("that this pipeline did not write") && what.contains("force: true"),
        "{finding}"
    );
    route("full", "force: true\n");
    assert_eq!(site.done("check", &[])["errors"], 0);

    std::fs::create_dir(dir.join("twin")).unwrap();
    std::fs::hard_link(dir.join("source/sqlite.db"), dir.join("twin/sqlite.db")).unwrap();
    route("twin", "force: true\n");
    let finished = site.run("check", &[]);
    assert_eq!(finished.code, Some(1));
    assert!(
        finished
            .stdout
            .contains("`src` and `dst` are the same database"),
        "{}",
        finished.stdout
    );
}

#[test]
fn a_foreign_destination_or_a_busy_port_is_refused_before_writing() {
    let site = TestSite::new("refusals", "");
    let dir = site.folder();
    backend(&dir.join("source"));
    backend(&dir.join("full"));
    let before = std::fs::read(dir.join("full/sqlite.db")).unwrap();
    let route = |dst: &str, rest: &str| {
        let path = |name: &str| dir.join(name).display().to_string();
        let yaml = format!(
            "src: {{type: dir, path: {}}}\ndst: {{type: sqlite, path: {}}}\n{rest}",
            path("source"),
            path(dst)
        );
        site.configure(&yaml);
    };
    route("full", "");
    for verb in ["clone", "run"] {
        let finished = site.run(verb, &[]);
        assert_eq!(finished.code, Some(2), "{}", finished.stderr);
        assert!(
            sentence(&finished).contains("already holds")
                && finished.stderr.contains("force: true"),
            "{}",
            finished.stderr
        );
    }
    assert!(
        std::fs::read(dir.join("full/sqlite.db")).unwrap() == before,
        "the destination must stay unchanged"
    );

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    route(
        "copy",
        &format!("listen: {}\n", taken.local_addr().unwrap()),
    );
    let finished = site.run("run", &[]);
    assert_eq!(
        finished.code,
        Some(1),
        "with exit code 1, a supervisor restarts the program: {}",
        finished.stderr
    );
    assert!(
        sentence(&finished).contains("the port is in use"),
        "{}",
        finished.stderr
    );
    assert!(!dir.join("copy").try_exists().unwrap());
}

#[test]
fn status_exits_with_0_when_its_reader_closes_the_pipe() {
    let site = TestSite::new("pipe", "");
    let dir = site.folder();
    backend(&dir.join("source"));
    let path = |name: &str| dir.join(name).display().to_string();
    site.configure(&format!(
        "src: {{type: dir, path: {}}}\ndst: {{type: sqlite, path: {}}}\nlisten: false\n",
        path("source"),
        path("copy")
    ));
    let mut command = Command::new(env!("CARGO_BIN_EXE_driftless"));
    command
        .args(["status", "--watch", "-c"])
        .arg(site.config())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut first = [0u8; 8];
    child.stdout.take().unwrap().read_exact(&mut first).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(String::from_utf8(output.stderr).unwrap(), "");
}

/// The exit code of a command whose standard output is already closed.
fn unread(site: &TestSite, verb: &str) -> Option<i32> {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_driftless"));
    command
        .args([verb, "-c"])
        .arg(site.config())
        .stdout(writer)
        .stderr(Stdio::null());
    command.status().unwrap().code()
}

#[test]
fn commands_work_the_same_when_their_output_is_closed() {
    let site = TestSite::new("unread", "");
    let dir = site.folder();
    backend(&dir.join("source"));
    backend(&dir.join("other"));
    let sql = "update kv set value = 'other'";
    assert!(
        Command::new("sqlite3")
            .arg(dir.join("other/sqlite.db"))
            .arg(sql)
            .status()
            .unwrap()
            .success()
    );
    let route = |name: &str, dst: &str| {
        let src = dir.join("source").display().to_string();
        let dst = dir.join(dst).display().to_string();
        format!(
            "  - {{ name: {name}, src: {{ type: dir, path: {src} }}, dst: {{ type: dir, path: {dst} }} }}\n"
        )
    };
    site.configure(&format!("pipelines:\n{}", route("one", "other")));
    assert_eq!(unread(&site, "verify"), Some(4), "the sides differ");
    assert_eq!(
        unread(&site, "check"),
        Some(1),
        "the destination has items of another cluster"
    );
    site.configure(&format!(
        "reader: one\npipelines:\n{}{}",
        route("one", "first"),
        route("two", "second")
    ));
    assert_eq!(unread(&site, "clone"), Some(0));
    for copy in ["first", "second"] {
        assert!(
            dir.join(copy).join("sqlite.db").exists(),
            "{copy} must exist"
        );
    }
}

#[test]
fn status_shows_other_pipelines_when_one_sink_is_unreachable() {
    let site = TestSite::new("one-away", "");
    let dir = site.folder();
    backend(&dir.join("source"));
    let src = format!(
        "src: {{ type: dir, path: {} }}",
        dir.join("source").display()
    );
    // Nothing listens on port 1 of the loopback interface.
    let away = "dst: { type: postgresql, conn_string: 'postgresql://u@127.0.0.1:1/d' }";
    let here = format!("dst: {{ type: dir, path: {} }}", dir.join("copy").display());
    site.configure(&format!(
        "pipelines:\n  - {{ name: away, {src}, {away} }}\n  - {{ name: here, reader: away, {src}, {here} }}\n"
    ));
    let finished = site.run("status", &["--json"]);
    assert_eq!(finished.code, Some(1), "{}", finished.stderr);
    let pipelines = &finished.json()["pipelines"];
    assert_eq!(
        (&pipelines[0]["name"], &pipelines[0]["state"]),
        (&"away".into(), &"unknown".into())
    );
    assert!(
        pipelines[0]["reason"]
            .as_str()
            .unwrap()
            .contains("127.0.0.1:1"),
        "{pipelines}"
    );
    assert_eq!(
        (&pipelines[1]["name"], &pipelines[1]["reason"]),
        (&"here".into(), &"nothing was copied yet".into())
    );
}

#[test]
fn secrets_from_the_environment_and_from_files_stay_secret() {
    let site = TestSite::new("secrets", "");
    let secret = site.folder().join("password");
    let mut file = std::fs::File::create(&secret).unwrap();
    writeln!(file, "{PLANTED}").unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    // Nothing listens on port 1 of the loopback interface.
    let conn = format!(
        "postgresql://u:${{file:{}}}@127.0.0.1:1/d",
        secret.display()
    );
    site.configure(&format!(
        "src: {{type: postgresql, conn_string: '{conn}'}}\ndst: {{type: sqlite, path: copy}}\n"
    ));
    let finished = site.run("forget --slot-only", &["-vv"]);
    assert_eq!(finished.code, Some(1), "{}", finished.stderr);
    assert!(
        sentence(&finished).contains("127.0.0.1:1"),
        "{}",
        finished.stderr
    );
}

mod postgresql {
    //! Errors of a PostgreSQL server.

    use driftless_testkit::postgres;

    use super::{TestSite, sentence};

    #[test]
    fn a_refused_login_and_an_unreachable_host_have_different_exit_codes() {
        let server = postgres::primary();
        let good = server.url("postgres");
        let site = TestSite::new("refused", "");
        for (url, code, said) in [
            (
                good.replace(postgres::PASSWORD, super::PLANTED),
                2,
                "password authentication failed",
            ),
            (
                good.replace("/postgres?", "/no_such_database?"),
                2,
                "no_such_database",
            ),
            (
                good.replace(&format!(":{}/", server.port), ":1/"),
                1,
                "127.0.0.1:1",
            ),
            (
                good.replace("127.0.0.1", "no-such-host.invalid"),
                1,
                "no-such-host.invalid",
            ),
            (
                good.replace("sslmode=disable", "sslmode=sometimes"),
                2,
                "sslmode",
            ),
        ] {
            site.configure(&format!(
                "src: {{type: postgresql, conn_string: '{url}'}}\ndst: {{type: sqlite, path: copy}}\n"
            ));
            let finished = site.run("forget --slot-only", &[]);
            assert!(sentence(&finished).contains(said), "{}", finished.stderr);
            assert_eq!(finished.code, Some(code), "{}", finished.stderr);
            assert!(
                !finished.stderr.contains(postgres::PASSWORD),
                "{}",
                finished.stderr
            );
        }
    }

    #[test]
    fn the_same_database_under_two_spellings_is_refused() {
        let server = postgres::primary();
        let url = server.url("postgres");
        let pairs = format!(
            "host=127.0.0.1 port={} user=other dbname=postgres sslmode=disable",
            server.port
        );
        let site = TestSite::new(
            "same-database",
            &format!(
                "src: {{type: postgresql, conn_string: '{url}'}}\ndst: {{type: postgres, conn_string: '{pairs}'}}\n"
            ),
        );
        for verb in ["run", "clone", "status"] {
            let finished = site.run(verb, &[]);
            assert_eq!(finished.code, Some(2));
            assert!(
                sentence(&finished).contains("`src` and `dst` are the same database"),
                "{}",
                finished.stderr
            );
        }
    }

    #[test]
    fn errors_name_the_unreachable_server_or_the_refused_password() {
        let server = postgres::primary();
        let good = server.url("postgres");
        let site = TestSite::new("unreachable", "");
        super::backend(&site.folder().join("source"));
        for (url, code, said) in [
            (
                good.replace(&format!(":{}/", server.port), ":1/"),
                1,
                "127.0.0.1:1",
            ),
            (
                good.replace(postgres::PASSWORD, super::PLANTED),
                2,
                "password authentication failed",
            ),
        ] {
            let path = site.folder().join("source").display().to_string();
            site.configure(&format!(
                "src: {{type: sqlite, path: {path}}}\ndst: {{type: postgresql, conn_string: '{url}'}}\n"
            ));
            for verb in ["status", "verify", "check"] {
                let finished = site.run(verb, &[]);
                let all = format!("{}{}", finished.stdout, finished.stderr);
                assert!(
                    all.contains(said) && !all.contains(super::PLANTED),
                    "{verb}: {all}"
                );
                assert_eq!(
                    finished.code,
                    Some(if verb == "check" { 1 } else { code }),
                    "{verb}: {all}"
                );
            }
        }
    }

    #[test]
    fn verify_exits_with_4_after_a_stray_change() {
        let server = postgres::primary();
        let database = server.database("cli");
        let site = TestSite::new("exit-codes", "");
        super::backend(&site.folder().join("source"));
        let path = site.folder().join("source").display().to_string();
        let url = server.url(&database);
        site.configure(&format!(
            "src: {{type: dir, path: {path}}}\ndst: {{type: postgres, conn_string: '{url}'}}\n"
        ));
        let copied = site.done("clone", &[]);
        assert_eq!(
            (&copied["event"], &copied["items"]),
            (&"done".into(), &1.into())
        );
        assert_eq!(
            server.psql(&database, "select convert_from(key, 'UTF8') from kv"),
            "/a"
        );
        assert_eq!(site.done("verify", &[])["equal"], true);
        assert_eq!(
            site.status()["reason"],
            "copied once; no process follows the source"
        );
        server.psql(&database, "update kv set value = 'other'");
        let finished = site.run("verify", &["--json"]);
        assert_eq!(finished.code, Some(4), "{}", finished.stderr);
        assert_eq!(
            (&finished.json()["equal"], &finished.json()["different"]),
            (&false.into(), &1.into())
        );
    }

    #[test]
    fn drop_slot_succeeds_when_there_is_no_slot() {
        let server = postgres::primary();
        let site = TestSite::new(
            "no-slot",
            &format!(
                "name: never-run\nsrc: {{type: postgresql, conn_string: '{}'}}\ndst: {{type: sqlite, path: copy}}\n",
                server.url("postgres")
            ),
        );
        let finished = site.run("forget --slot-only", &[]);
        assert_eq!(finished.code, Some(0), "{}", finished.stderr);
        assert!(
            finished
                .stdout
                .contains("never-run: there is no replication slot driftless_never_run"),
            "{}",
            finished.stdout
        );
    }
}

#[test]
fn a_second_configuration_with_the_same_name_is_refused() {
    let site = TestSite::new("twice", "");
    let dir = site.folder();
    backend(&dir.join("source"));
    let route = |dst: &str, more: &str| {
        let src = dir.join("source");
        let dst = dir.join(dst);
        site.configure(&format!(
            "src: {{ type: dir, path: {} }}\ndst: {{ type: dir, path: {} }}\n{more}",
            src.display(),
            dst.display()
        ));
    };
    // The program has to choose another port.
    driftless_testkit::port::occupy_default();
    route("first", "# no listen:\n");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(
        site.log()
            .contains("metrics and status are served at 127.0.0.1:"),
        "{}",
        site.log()
    );
    route("second", "");
    let refused = site.run("clone", &[]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    let taken = dir.join("state/sqlite-to-sqlite").display().to_string();
    assert!(
        refused.stderr.contains(&taken) && refused.stderr.contains("another `name` or `state_dir`"),
        "{}",
        refused.stderr
    );
    assert!(running.stop(PATIENCE).success());
}

#[test]
fn an_invalid_configuration_exits_with_2_and_one_line() {
    let site = TestSite::new(
        "refused",
        "src: {type: sqlite}\ndst: {type: sqlite, path: /b}",
    );
    let finished = site.run("check", &[]);
    assert_eq!(finished.code, Some(2), "{}", finished.stderr);
    assert!(
        finished.stderr.contains("path") && finished.stderr.lines().count() == 1,
        "{}",
        finished.stderr
    );
    let status = site.start("run", &[]).ended(PATIENCE);
    assert_eq!(status.code(), Some(2));
    assert!(
        site.log().matches("path").count() == 2,
        "the log has the errors of both commands: {}",
        site.log()
    );
}

#[test]
fn the_configuration_may_be_named_anywhere_and_the_output_is_short() {
    use crate::support::cluster::cluster_items;
    use crate::support::output::assert_says;
    let site = TestSite::new("front-door", "");
    let src = SqliteDb::create(site.folder().join("src"), &cluster_items()).yaml();
    site.configure(&format!(
        "src: {src}\ndst: {}",
        SqliteDb::at(site.folder().join("dst")).yaml()
    ));
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let run = |line: &str| site.run_alone(line, &[]);
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_says(
        &run("-c clone.yaml status"),
        0,
        &[&format!("runs on {host}")],
    );
    assert_says(&run("journal -c clone.yaml ls"), 0, &[]);
    assert_says(
        &run("backup -c clone.yaml -p none ls"),
        2,
        &["cannot find pipeline"],
    );
    assert_says(
        &run("--help"),
        0,
        &[
            "Set up:",
            "Run:",
            "Recover:",
            "Inspect:",
            "/etc/driftless/clone.yaml",
        ],
    );
    assert!(
        run("--help")
            .stdout
            .lines()
            .all(|line| line.chars().count() <= 80)
    );

    let dst = "{ type: postgresql, conn_string: 'postgresql://u@db.invalid/x?sslmode=verify-full&sslrootcert=system' }";
    site.configure(&format!("src: {src}\ndst: {dst}"));
    // Where logs are kept, the site's own commands are always verbose.
    let has_notes = |options: &[&str]| {
        let mut check = Command::new(driftless_testkit::paths::program());
        check
            .arg("check")
            .arg("-c")
            .arg(site.config())
            .args(options);
        String::from_utf8_lossy(&check.output().unwrap().stdout).contains("note:")
    };
    assert!(!has_notes(&[]));
    assert!(has_notes(&["-v"]));
    assert!(!site.run("check -v", &[]).stdout.contains("is encrypted"));
    site.configure(&format!(
        "src: {src}\ndst: {}",
        dst.replace("conn_", "con_")
    ));
    assert_says(
        &site.run("check", &[]),
        2,
        &["unknown key `con_string` in `dst`; did you mean `conn_string`?"],
    );
}

#[test]
#[ignore = "make test-long"]
fn the_demo_brings_its_cluster_back() {
    let site = TestSite::new("demo", "");
    let story = [
        "deleted  role/dev",
        "Replication is paused",
        "byte for byte, the 2 010 items of the moment before the wipe",
        "byte for byte, the 2 011 items of region B",
        "byte for byte, the 11 items of region A",
    ];
    crate::support::output::assert_says(&site.run_alone("demo", &["--keep", "a b"]), 0, &story);
    let replica =
        crate::support::route_side::RouteSide::sqlite(&site.folder().join("a b/region-c"), None);
    assert_eq!(
        ["/roles/", "/web/users/", "/authorities/"].map(|prefix| replica.keys(prefix).len()),
        [3, 5, 2]
    );
}

#[test]
#[ignore = "make test-long"]
fn the_statements_that_check_prints_work_in_psql() {
    use driftless_testkit::teleport::PgDb;
    let source = PgDb::create(
        driftless_testkit::postgres::own("paste", &["wal_level=replica"]),
        "paste",
        &[],
    );
    let site = TestSite::new(
        "paste",
        &format!(
            "src: {}\ndst: {{ type: sqlite, path: dst }}",
            source.yaml_by(source.server.port)
        ),
    );
    let printed = site.run("check", &[]).stdout;
    let statements: Vec<_> = printed
        .lines()
        .filter(|line| line.starts_with("    alter "))
        .collect();
    assert!(statements.len() >= 2, "{printed}");
    for statement in statements {
        assert!(
            source
                .psql()
                .args(["-c", statement])
                .status()
                .unwrap()
                .success(),
            "{statement}"
        );
    }
}
