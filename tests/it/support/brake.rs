//! A cluster with its replica, for disasters that the brake holds.

use driftless_testkit::etcd::EtcdRelease;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::TeleportItem;
use driftless_testkit::until::{PATIENCE, until};
use driftless_testkit::{boto, postgres};
use serde_json::{Value, json};

use crate::support::cluster::{cluster_items, item};
use crate::support::output::event;
use crate::support::route_side::RouteSide;

pub const HOST: &str = "/authorities/host/example.com";

pub const NAME: &str = "/cluster_configuration/name";

pub const LOCK: &str = r#"{"kind":"lock"}"#;

/// A cluster with twelve users, and its replica.
pub struct BrakeFixture {
    pub site: TestSite,
    pub source: RouteSide,
    pub sink: RouteSide,
    pub items: Vec<TeleportItem>,
    pub yaml: String,
}

pub fn user(n: usize) -> String {
    format!("/web/users/u{n}/params")
}

pub fn side(
    site: &TestSite,
    backend: &str,
    name: &str,
    items: Option<&[TeleportItem]>,
) -> RouteSide {
    match backend {
        "sqlite" => RouteSide::sqlite(&site.folder().join(name), items),
        "postgresql" => RouteSide::pg(postgres::primary(), name, items),
        "etcd" => RouteSide::own_etcd(name, EtcdRelease::usual(), items.unwrap_or_default()),
        "firestore" => RouteSide::firestore(items.unwrap_or_default()),
        _ => RouteSide::dynamo(boto::simulated(&json!({})), name, items),
    }
}

impl BrakeFixture {
    pub fn start(name: &str, [from, to]: [&str; 2], more: &str) -> (Self, RunningProgram) {
        let site = TestSite::new(name, "");
        let items: Vec<_> = (0..12)
            .map(|n| item(&user(n), &json!({"kind": "user"})))
            .chain(cluster_items())
            .collect();
        let source = side(&site, from, name, Some(&items));
        let sink = side(&site, to, &format!("{name}_dst"), None);
        let yaml = format!(
            "name: {name}\nsrc: {}\ndst: {}\n{more}",
            source.yaml(),
            sink.yaml()
        );
        Self {
            site,
            source,
            sink,
            items,
            yaml,
        }
        .run()
    }

    pub fn run(self) -> (Self, RunningProgram) {
        let Self {
            site, source, yaml, ..
        } = &self;
        site.configure(yaml);
        let running = site.start("run", &[]);
        site.wait("the journal has a snapshot", PATIENCE, || {
            site.log().contains("has a new snapshot")
        });
        source.set("/roles/late", "planted-role");
        site.until_caught_up(PATIENCE);
        (self, running)
    }

    pub fn sqlite(name: &str, more: &str) -> (Self, RunningProgram) {
        Self::start(name, ["sqlite"; 2], more)
    }

    /// Returns the time, once every later change has a later one. DynamoDB's have whole seconds.
    pub fn moment(&self) -> String {
        let now = jiff::Timestamp::now();
        let unit = if self.source.has_one_order() {
            10_000
        } else {
            2_000_000
        };
        until("the clock moves on", || {
            jiff::Timestamp::now().as_microsecond() > now.as_microsecond() + unit
        });
        now.to_string()
    }

    /// Deletes five users, who leave the replica too, and then the others.
    pub fn delete_slowly(&self) {
        (0..5).for_each(|n| self.source.unset(&user(n)));
        self.site.until_caught_up(PATIENCE);
        (5..12).for_each(|n| self.source.unset(&user(n)));
    }

    pub fn wipe(&self) {
        match &self.source {
            RouteSide::Pg(db) => drop(db.run("delete from kv")),
            source => source
                .keys("/")
                .iter()
                .rev()
                .for_each(|key| source.unset(key)),
        }
    }

    pub fn fill(&self, items: &[TeleportItem]) {
        fill(&self.source, items);
    }

    pub fn users(&self) -> usize {
        self.sink.keys("/web/users/").len()
    }

    /// Waits until the journal has a held lock.
    pub fn lock_while_held(&self) {
        self.source.set("/locks/held", LOCK);
        let held = || {
            event(
                &self
                    .site
                    .run("promote", &["--dry-run", "--source-lost", "--json"]),
                "receipt",
            )["held"]
                .clone()
        };
        self.site.wait("the journal has the lock", PATIENCE, || {
            held()["writes"]["locks"] == 1
        });
    }
}

pub fn fill(side: &RouteSide, items: &[TeleportItem]) {
    items.iter().for_each(|one| {
        side.set(
            &one.key,
            std::str::from_utf8(one.value.as_ref().unwrap()).unwrap(),
        )
    });
}

/// Waits until the pipeline is held, and returns the hold.
pub fn held(site: &TestSite) -> Value {
    let status = site.until("the brake holds", PATIENCE, |status| {
        status["state"] == "held"
    });
    assert!(
        status["consistent"] == false && status["reason"].to_string().contains("driftless resume"),
        "{status}"
    );
    status["reasons"][0]["detail"].clone()
}
