//! The status page through two failovers: it names the primary, and `restore` agrees with its time line.

use driftless_testkit::port;
use driftless_testkit::program::get;
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::{PATIENCE, until};
use jiff::{SignedDuration, Timestamp};

use crate::support::brake::held;
use crate::support::installation::{Installation, put};
use crate::support::output::assert_says;

/// Returns the beginning and the end of each bar whose title begins with `what`.
fn bars(page: &str, what: &str) -> Vec<[Timestamp; 2]> {
    let titles = page
        .split(&format!("title=\"{what} from "))
        .collect::<Vec<_>>();
    let period = |rest: &&str| {
        let (from, until) = rest.split_once('"')?.0.split_once(" to ")?;
        Some([from.parse().ok()?, until.parse().ok()?])
    };
    titles[1..].iter().filter_map(period).collect()
}

/// Returns the address that the page shows below the word "Primary".
fn primary(page: &str) -> Option<String> {
    let card = page.split_once("<b>Primary</b>")?.1.split_once("</div>")?.0;
    Some(card.replace("&#x2f;", "/"))
}

#[test]
fn the_page_stays_true_through_two_failovers() {
    let address = format!("127.0.0.1:{}", port::free());
    let all = Installation::new("true-page").with(&format!("listen: {address}\n"));
    let Installation { pod, a, b, .. } = &all;

    let page = || get(address.parse().unwrap(), "/").unwrap_or_default();
    let shows = |what: &str, holds: &dyn Fn(&str) -> bool| {
        pod.wait(what, PATIENCE, || holds(&page()));
    };
    let shows_primary = |side: &SqliteDb| {
        let file = side.file().display().to_string();
        shows("the primary", &|page| {
            primary(page).is_some_and(|card| card.contains(&file))
        });
    };
    let shows_periods = |count: usize| {
        shows("one more restorable period", &|page| {
            let all = bars(page, "Restorable");
            all.len() == count && all[count - 1][0] < all[count - 1][1]
        });
    };
    let pass_seconds = |seconds| {
        let end = Timestamp::now() + SignedDuration::from_secs(seconds);
        until("a bar has become wide enough", || Timestamp::now() > end);
    };

    let running = all.run();
    shows_primary(a);
    shows_periods(1);

    // Changes whose events are gone are a gap.
    assert!(running.stop(PATIENCE).success());
    put(a, "/in-the-gap");
    a.run("delete from events");
    pass_seconds(3);
    let _running = pod.start("run", &[]);
    shows_periods(2);

    all.delete_roles();
    held(pod);
    shows("the hold", &|page| page.contains("Held by the brake from"));
    pass_seconds(3);

    pod.done("promote", &["--source-lost"]);
    shows_primary(b);
    shows("that a is no replica", &|page| {
        page.contains("Not a replica")
    });
    shows_periods(3);

    pod.done("failback", &[]);
    shows("the replica", &|page| page.contains("<b>Replica</b>"));
    shows_primary(b);

    pod.done("promote", &[]);
    shows_primary(a);
    shows_periods(4);

    let last = page();
    assert!(
        last.contains("timeline 2") && last.contains("timeline 3"),
        "{last}"
    );
    let restores = |at: Timestamp| {
        let to = format!("sqlite://{}/copy", pod.folder().display());
        pod.run(
            "restore",
            &["--dry-run", "--to", &to, "--at", &at.to_string()],
        )
    };
    for at in bars(&last, "Restorable").into_iter().flatten() {
        assert_says(&restores(at), 0, &["would restore"]);
    }
    for what in ["Not observed", "Undone by a rewind"] {
        let [from, until] = bars(&last, what)[0];
        let middle = from + until.duration_since(from) / 2;
        assert_ne!(restores(middle).code, Some(0), "{what}: {last}");
    }
}
