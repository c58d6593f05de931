//! What counts as a disaster, with a running process.

use driftless_testkit::program::RunningProgram;
use driftless_testkit::until::PATIENCE;

use crate::support::brake::{BrakeFixture, LOCK, held, user};
use crate::support::output::type_command;
use crate::support::route_side::RouteSide;

fn assert_follows(case: &BrakeFixture) {
    case.source.set("/locks/next", LOCK);
    case.site.wait("the next lock arrives", PATIENCE, || {
        assert_ne!(case.site.status()["state"], "held", "{}", case.site.log());
        !case.sink.keys("/locks/next").is_empty()
    });
    case.site.until_caught_up(PATIENCE);
    case.source.assert_in(&case.sink);
}

/// Lets `count` items reach the replica, and deletes them. `pattern` has a `*` for the number.
fn create_and_delete(case: &BrakeFixture, pattern: &str, count: usize) {
    let keys: Vec<_> = (0..count)
        .map(|n| pattern.replace('*', &n.to_string()))
        .collect();
    keys.iter().for_each(|key| case.source.set(key, "{}"));
    case.site.until_caught_up(PATIENCE);
    keys.iter().for_each(|key| case.source.unset(key));
}

#[test]
#[ignore = "make test-long"]
fn housekeeping_passes_unless_its_kind_is_named() {
    let (case, _running) = BrakeFixture::sqlite("housekeeping", "");
    for pattern in [
        "/access_requests/*/params",
        "/locks/freeze-*",
        "/access_list_member/ops/*",
        "/okta_assignment/*",
        "/applications/*",
        "/apps/sessions/*",
        "/future/*",
    ] {
        create_and_delete(&case, pattern, 12);
    }
    assert_follows(&case);

    for (kind, pattern) in [("app", "/applications/*"), ("/future/", "/future/*")] {
        let (case, _running) =
            BrakeFixture::sqlite("named_kind", &format!("brake: {{ kinds: [{kind}] }}"));
        create_and_delete(&case, pattern, 12);
        assert_eq!(held(&case.site)["damage"]["deletions"]["class"], kind);
    }
}

#[test]
fn a_hold_for_the_last_role_names_all_and_offers_the_undo_first() {
    let (case, _running) = BrakeFixture::sqlite("last_role", "");
    create_and_delete(&case, "/roles/r*/params", 3);
    held(&case.site);

    let named = "the cluster has lost 3 of 3 roles (role/r0, role/r1, role/r2)";
    case.site.wait("the status names them", PATIENCE, || {
        case.site.status()["reason"]
            .as_str()
            .unwrap()
            .starts_with(named)
    });
    let status = case.site.status();
    let advice = status["reason"]
        .as_str()
        .unwrap()
        .split(['`', '|'])
        .nth(1)
        .unwrap();
    assert_eq!(
        type_command(&case.site, advice, &[]).stdout,
        "{}\n".repeat(3)
    );

    (0..3).for_each(|n| case.source.set(&format!("/roles/r{n}/params"), "{}"));
    case.site.done("resume", &[]);
    case.site.until_caught_up(PATIENCE);
    assert_follows(&case);
}

/// Lets `write` reach the replica, and sets the source back to before that.
fn roll_back(backend: &str, write: impl Fn(&RouteSide)) -> (BrakeFixture, RunningProgram) {
    let (case, running) =
        BrakeFixture::start(&format!("went_back_{backend}"), [backend, "sqlite"], "");
    assert!(running.stop(PATIENCE).success());
    let replicate = || {
        let running = case.site.start("run", &[]);
        write(&case.source);
        case.site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());
    };

    match &case.source {
        RouteSide::Etcd(db, _) => db.server.restore_after(&[], replicate),
        RouteSide::Pg(db) => {
            db.run("create table dump (like kv including all); insert into dump select * from kv");
            replicate();
            db.run("drop table kv; alter table dump rename to kv");
        }
        _ => unreachable!(),
    }
    let running = case.site.start("run", &[]);
    (case, running)
}

#[test]
#[ignore = "make test-long"]
fn a_source_that_went_back_and_has_lost_nothing_is_followed() {
    for backend in ["etcd", "postgresql"] {
        let (case, _running) = roll_back(backend, |source| {
            source.set("/proxies/one", "{}");
            source.set("/user_login_state/u0", "{}");
        });
        case.site.wait("the rollback is seen", PATIENCE, || {
            assert_ne!(case.site.status()["state"], "held");
            case.site.log().contains("nothing that lasts")
        });
        assert_follows(&case);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_hold_for_a_source_that_went_back_names_what_it_has_lost() {
    let (case, _running) = roll_back("etcd", |source| {
        source.set("/locks/mallory", LOCK);
        source.set(&user(1), r#"{"spec":{"roles":[]}}"#);
        source.unset(&user(2));
    });
    let damage = held(&case.site)["damage"].to_string();
    assert!(
        damage.contains("in lock/mallory, user/u1, user/u2"),
        "{damage}"
    );
}
