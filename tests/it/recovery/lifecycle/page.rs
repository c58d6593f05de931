//! The status page through two failovers: it names the primary, and `restore` agrees with its time line.

use driftless_testkit::port;
use driftless_testkit::program::get;
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::{PATIENCE, until, within};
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
        let is_shown = within(PATIENCE, || holds(&page()));
        assert!(is_shown, "{what}\n{}\n{}", page(), pod.log());
    };
    let shows_primary = |side: &SqliteDb| {
        let file = side.file().display().to_string();
        shows("the primary", &|page| {
            primary(page).is_some_and(|card| card.contains(&file))
        });
    };
    // Bars are not counted: a capture that gets no processor has not observed its source, and the page says so.
    let shows_period_since = |since: Timestamp| {
        let now = Timestamp::now();
        shows("a new restorable period", &|page| {
            let newest = bars(page, "Restorable").pop();
            newest.is_some_and(|[from, until]| since <= from && until > now.max(from))
        });
    };
    let pass_seconds = |seconds| {
        let end = Timestamp::now() + SignedDuration::from_secs(seconds);
        until("a bar has become wide enough", || Timestamp::now() > end);
    };

    let started = Timestamp::now();
    let running = all.run();
    shows_primary(a);
    shows_period_since(started);

    // Changes whose events are gone are a gap.
    assert!(running.stop(PATIENCE).success());
    put(a, "/in-the-gap");
    a.run("delete from events");
    pass_seconds(3);
    let restarted = Timestamp::now();
    let _running = pod.start("run", &[]);
    shows_period_since(restarted);

    all.delete_roles();
    held(pod);
    shows("the hold", &|page| page.contains("Held by the brake from"));
    pass_seconds(3);

    let failed_over = Timestamp::now();
    pod.done("promote", &["--source-lost"]);
    shows_primary(b);
    shows("that a is no replica", &|page| {
        page.contains("Not a replica")
    });
    shows_period_since(failed_over);

    pod.done("failback", &[]);
    shows("the replica", &|page| page.contains("<b>Replica</b>"));
    shows_primary(b);

    let failed_back = Timestamp::now();
    pod.done("promote", &[]);
    shows_primary(a);
    shows_period_since(failed_back);

    let last = page();
    assert!(
        last.contains("timeline 2") && last.contains("timeline 3"),
        "{last}"
    );

    // What was shown earlier is still there.
    let restorable = bars(&last, "Restorable");
    for [since, before] in [
        [started, restarted],
        [restarted, failed_over],
        [failed_over, failed_back],
    ] {
        let begins_then = |[from, _]: &[Timestamp; 2]| (since..before).contains(from);
        assert!(restorable.iter().any(begins_then), "{since}: {last}");
    }

    let restores = |at: Timestamp| {
        let to = format!("sqlite://{}/copy", pod.folder().display());
        pod.run(
            "restore",
            &["--dry-run", "--to", &to, "--at", &at.to_string()],
        )
    };
    for at in restorable.into_iter().flatten() {
        assert_says(&restores(at), 0, &["would restore"]);
    }
    for what in ["Not observed", "Undone by a rewind"] {
        let [from, until] = bars(&last, what)[0];
        let middle = from + until.duration_since(from) / 2;
        assert_ne!(restores(middle).code, Some(0), "{what}: {last}");
    }
}
