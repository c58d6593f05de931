//! The status page in a real browser. ChromeDriver controls it: <https://www.w3.org/TR/webdriver2/>.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::test_size::figure;
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{port, postgres};
use serde_json::{Value, json};

use crate::support::postgres::raw_sides;

struct Browser {
    driver: Child,
    /// The address of the session's commands.
    session: String,
}

impl Browser {
    fn open(page: &str) -> Self {
        let port = port::free();
        let driver = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .stdout(Stdio::null())
            .spawn()
            .expect("ChromeDriver is installed: run `scripts/needs.sh browser`");
        let mut browser = Self {
            driver,
            session: format!("http://127.0.0.1:{port}/session"),
        };
        let mut options = vec![
            "--headless",
            "--disable-gpu",
            "--no-first-run",
            "--disable-background-networking",
        ];
        if rustix::process::geteuid().is_root() {
            // Chromium does not start as root with its sandbox.
            options.push("--no-sandbox");
        }
        let capabilities = json!({ "capabilities": { "alwaysMatch": { "goog:chromeOptions": { "args": options } } } });
        let opened = browser.call("", &capabilities);
        browser.session += &format!("/{}", opened["sessionId"].as_str().unwrap());
        browser.call("/url", &json!({ "url": page }));
        browser
    }

    fn call(&self, command: &str, body: &Value) -> Value {
        let output = Command::new("curl")
            .args([
                "--silent",
                "--show-error",
                "--retry",
                "20",
                "--retry-connrefused",
                "--retry-delay",
                "1",
                "--json",
            ])
            .args([body.to_string(), format!("{}{command}", self.session)])
            .output()
            .expect("curl is installed");
        let answer: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        assert!(answer["value"]["error"].is_null(), "{answer}");
        answer["value"].clone()
    }

    /// Returns the data at risk in seconds, and the text of the verdict with its remedies.
    fn read(&self) -> (f64, String) {
        let script = "const [verdict, , risk] = document.querySelector('header').children;
                      return [risk.querySelector('.answer').innerText, verdict.innerText]";
        let texts = self.call("/execute/sync", &json!({ "script": script, "args": [] }));
        let number = texts[0]
            .as_str()
            .unwrap()
            .split_whitespace()
            .next()
            .unwrap();
        (
            number.parse().unwrap_or(f64::INFINITY),
            texts[1].as_str().unwrap().to_owned(),
        )
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        drop(
            Command::new("curl")
                .args(["--silent", "--request", "DELETE", &self.session])
                .output(),
        );
        drop(self.driver.kill());
        drop(self.driver.wait());
    }
}

/// Reads the page for 15 seconds, and returns the greatest difference between its number and `truth`.
fn worst(browser: &Browser, truth: impl Fn() -> f64) -> f64 {
    let begun = Instant::now();
    let mut worst = 0.0_f64;
    while begun.elapsed() < Duration::from_secs(15) {
        let before = truth();
        let (number, _) = browser.read();
        // The number is right if it was so at any time during the call.
        worst = worst.max((before - number).max(number - truth()));
    }
    worst
}

#[test]
fn page_says_within_two_seconds_what_would_be_lost() {
    let server = postgres::own("page", &[]);
    let source = PgDb::empty(server, "page");
    let sink = PgDb::empty(postgres::secondary(), "page");
    source.run("create table t (id bigint generated always as identity primary key, v text)");
    let address = port::address();
    let site = TestSite::new(
        "page",
        &format!("{}listen: \"{address}\"\n", raw_sides(&source, &sink)),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let browser = Browser::open(&format!("http://{address}/"));
    site.wait("the page shows a number", PATIENCE, || {
        browser.read().0 < 2.0
    });

    // This writer commits a row every ten milliseconds until the server is gone.
    let load = "do $$ begin loop insert into t (v) values ('x'); commit; perform pg_sleep(0.01); end loop; end $$";
    let mut writer = source
        .psql()
        .args(["-c", load])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let writes = worst(&browser, || 0.0);

    server.freeze();
    let stalled = Instant::now();
    let stalls = worst(&browser, || stalled.elapsed().as_secs_f64());
    server.thaw();
    site.wait("the replica is current again", PATIENCE, || {
        browser.read().0 < 2.0
    });

    server.kill();
    let died = Instant::now();
    let dies = worst(&browser, || died.elapsed().as_secs_f64());
    let (_, verdict) = browser.read();
    figure(
        "page",
        format!(
            "its number was wrong by at most {writes:.1} s (writes), {stalls:.1} s (stalls), {dies:.1} s (dies)"
        ),
    );
    assert!(
        writes <= 2.0 && stalls <= 2.0 && dies <= 2.0,
        "{}",
        site.log()
    );
    assert!(verdict.contains("driftless promote"), "{verdict}");
    assert!(writer.wait().is_ok() && program.stop(PATIENCE).success());
}
