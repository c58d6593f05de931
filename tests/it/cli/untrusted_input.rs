//! Input that must do no harm: passwords that break their syntax, addresses that only look local, names with control
//! characters, and files that others can change.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::cluster::cloned;

const KAFKA: &str = "type: kafka, brokers: ['localhost:1'], topic: t, username: u, sasl_mechanism";

/// Runs a command with more variables in its environment, and returns all that it prints.
fn output(site: &TestSite, verb: &str, options: &[&str], variables: &[(&str, &str)]) -> String {
    let output = site
        .command(verb, options)
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Fails unless `check` says `expected` about a source with these keys, and no secret.
fn assert_refused(keys: &str, variables: &[(&str, &str)], expected: &str) {
    let site = TestSite::new(
        "untrusted",
        &format!("src: {{ {keys} }}\ndst: {{ type: sqlite, path: dst }}"),
    );
    let said = output(&site, "check", &[], variables);
    assert!(
        said.contains(expected) && !said.contains("planted"),
        "{keys}: {said}"
    );
}

fn chmod(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn password_that_yaml_splits_is_not_shown() {
    for password in [
        "a,planted-1",
        "a, planted-1: b",
        "a,planted-1:b",
        "a,planted-1!,c",
        "@planted-1",
    ] {
        assert_refused(
            &format!("{KAFKA}: PLAIN, password: {password}"),
            &[],
            "in quotes",
        );
    }
    assert_refused(
        &format!("{KAFKA}: PLAIN, password: a,planted-1,planted-1"),
        &[],
        "set twice",
    );
    assert_refused(
        "type: postgresql, conn_string: postgresql://u:a,planted-1@h/d",
        &[],
        "in quotes",
    );
}

#[test]
fn password_that_a_connection_string_misplaces_is_not_shown() {
    for text in [
        "postgresql://u:p@planted-1/w@h/d",
        "postgresql://u:p@ss?planted=w@h/d",
        "postgresql://u:12/planted-1@h",
        "postgresql://u@h/d?password=a&planted=b",
        "postgresql://u@h/d&password=planted-1",
        "user=u password=a planted=b",
        "user=u host= password=planted-1",
        "user=u host=h;Password=planted-1",
        "user=u host=u:planted-1@h",
        "user=u dbname=postgresql://u:planted-1@h",
    ] {
        assert_refused(
            &format!("type: postgresql, conn_string: '{text}'"),
            &[],
            "cannot read the PostgreSQL",
        );
    }
}

#[test]
fn address_that_only_looks_local_is_refused() {
    for host in [
        "localhost:1@elsewhere",
        "[::1]@elsewhere",
        "[::1].elsewhere",
    ] {
        assert_refused(
            &format!("{KAFKA}: OAUTHBEARER, password: p, token_url: 'http://{host}/'"),
            &[],
            "`token_url`",
        );
    }
}

#[test]
fn endpoint_with_a_password_is_refused() {
    let keys = "type: dynamodb, table_name: any, region: eu-west-1, access_key: a, secret_key: b";
    for url in ["https://u:p@planted-1/w@h", r"http://elsewhere\@localhost"] {
        assert_refused(
            keys,
            &[("AWS_ENDPOINT_URL", url)],
            "has a user or a password",
        );
    }
}

#[test]
fn configuration_that_others_can_change_is_refused_or_reported() {
    let (site, source, sink) = cloned("one", &[], "");
    site.configure(&format!(
        "name: ${{file:name}}\nsrc: {}\ndst: {}",
        source.yaml(),
        sink.yaml()
    ));
    let name = site.folder().join("name");
    std::fs::write(&name, "one").unwrap();
    for (path, mode, code) in [
        (&*site.config(), 0o666, 2),
        (&name, 0o602, 2),
        (site.folder(), 0o777, 0),
    ] {
        chmod(path, mode);
        let done = site.run("status", &[]);
        assert!(
            done.code == Some(code) && done.stderr.contains("writable by all users"),
            "{}",
            done.stderr
        );
        chmod(path, 0o700);
    }
    chmod(site.folder(), 0o1777);
    assert!(!output(&site, "status", &[], &[]).contains("writable"));
}

#[test]
#[ignore = "make test-long"]
fn teleport_gets_no_secret_from_the_environment() {
    let (site, ..) = cloned("isolated", &[], "");
    let teleport = site.folder().join("teleport");
    // The shell runs the file `version`. A script that was just written could still be busy.
    std::os::unix::fs::symlink("/bin/sh", &teleport).unwrap();
    std::fs::write(site.folder().join("version"), "env >seen; exit 1").unwrap();
    let said = output(
        &site,
        "drill",
        &["--teleport", teleport.to_str().unwrap()],
        &[("PGPASSWORD", "planted-1")],
    );
    let seen = std::fs::read_to_string(site.folder().join("seen")).expect(&said);
    assert!(seen.contains("PATH=") && !seen.contains("planted"));
}

#[test]
#[ignore = "make test-long"]
fn secrets_of_on_promote_are_not_in_the_list_of_processes() {
    let (site, ..) = cloned(
        "hook",
        &[],
        "on_promote: 'cat /proc/$$/cmdline >seen; env >>seen; : planted-1'",
    );
    let said = output(&site, "promote", &["--source-lost"], &[]);
    let seen = std::fs::read_to_string(site.folder().join("seen")).expect(&said);
    assert!(seen.contains("sh\0-c") && !seen.contains("planted-1"));
}

#[test]
#[ignore = "make test-long"]
fn name_of_a_table_forges_no_line_and_controls_no_terminal() {
    let source = PgDb::empty(postgres::primary(), "forged");
    let sink = PgDb::empty(postgres::secondary(), "forged");
    let table = |name: &str| format!(r#"U&"{name}\000aFORGED\000d\001b[2J\009b\202e\2028""#);
    source.run(&format!(
        "create table {0} (id int primary key); insert into {0} values (1)",
        table("a")
    ));
    let side = |db: &PgDb| format!("type: postgresql, conn_string: {:?}, layout: raw", db.url());
    let site = TestSite::watched(
        "forged",
        &format!(
            "src: {{ {}, tables: ['public.*'] }}\ndst: {{ {} }}",
            side(&source),
            side(&sink)
        ),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    sink.run(&format!(
        "delete from {0}; alter table {0} add check (id < 2)",
        table("a")
    ));
    source.run(&format!(
        "insert into {} values (2); create table {} (no_key int)",
        table("a"),
        table("b")
    ));
    let forms = [&[][..], &["--json", "--log-format", "json"]];
    let run = |options| {
        let program = site.start("run", options);
        site.until("the row is refused", PATIENCE, |status| {
            status["reason"].to_string().contains("drop constraint")
        });
        program
    };
    assert!(run(forms[1]).stop(PATIENCE).success());
    let program = run(forms[0]);
    for verb in ["check -v", "verify", "promote", "status"] {
        let [text, json] = forms.map(|options| output(&site, verb, options, &[]));
        assert!(text.contains("FORGED"), "{verb}: {text}");
        json.lines()
            .for_each(|line| drop(serde_json::from_str::<serde_json::Value>(line).expect(line)));
        for line in [text, json, site.log()].concat().split('\n') {
            let controls =
                line.contains(|c: char| c.is_control() || "\u{202e}\u{2028}".contains(c));
            assert!(
                !controls && !line.trim_start().starts_with("FORGED"),
                "{verb}: {line:?}"
            );
        }
    }
    assert!(program.stop(PATIENCE).success());
    site.done("forget --slot-only", &[]);
}
