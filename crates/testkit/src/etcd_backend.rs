//! Teleport's etcd backend under a prefix of a test server, and a comparison of it with a dump of another store.
//!
//! Only `etcdctl` reads and writes it, and `curl` reads the leases. An expiry is a lease, so two dumps count as equal
//! when their expiries are close.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::etcd::{self, EtcdServer};
use crate::teleport::{TeleportItem, hex, now_us};

/// How far apart two expiries may be. Teleport's own leases are equally coarse.
pub const NEAR_US: i128 = 10_000_000;

/// A Teleport backend in etcd.
pub struct EtcdDb {
    pub server: &'static EtcdServer,
    /// The prefix, as the configuration names it.
    pub prefix: String,
}

/// Items of a store by key: hexadecimal value, expiry in microseconds, revision.
pub type EtcdDump = BTreeMap<String, (String, Option<i128>, String)>;

impl EtcdDb {
    /// A unique prefix without keys.
    pub fn empty(server: &'static EtcdServer, hint: &str) -> Self {
        Self {
            server,
            prefix: etcd::prefix(hint),
        }
    }

    /// A unique prefix with these items. Expired items are left out. Expiring items get one of four leases of one to
    /// one and a half hours, whatever the item's expiry is.
    pub fn create(server: &'static EtcdServer, hint: &str, items: &[TeleportItem]) -> Self {
        let db = Self::empty(server, hint);
        let leases: Vec<String> = (0..4).map(|n| server.grant(3_600 + 600 * n)).collect();
        let live = items
            .iter()
            .filter(|item| item.expires.is_none_or(|at| at / 1_000 > now_us()));
        let writes: Vec<_> = (0..)
            .zip(live)
            .map(|(n, item)| {
                let lease = item.expires.map(|_| leases[n % leases.len()].as_str());
                let value = STANDARD
                    .encode(item.value.as_deref().unwrap_or_default())
                    .into_bytes();
                (db.stored(&item.key), Some(value), lease)
            })
            .collect();
        for part in writes.chunks(100) {
            server.write_leased(part);
        }
        db
    }

    /// The etcd key of a Teleport key.
    pub fn stored(&self, key: &str) -> Vec<u8> {
        format!("{}{key}", self.prefix).into_bytes()
    }

    /// Puts an item that does not expire.
    pub fn put(&self, key: &str, value: &[u8]) {
        self.server
            .write(&[(self.stored(key), Some(STANDARD.encode(value).into_bytes()))]);
    }

    /// Deletes a key.
    pub fn delete(&self, key: &str) {
        self.server.write(&[(self.stored(key), None)]);
    }

    /// The value of `src:` or `dst:`.
    pub fn yaml(&self) -> String {
        format!(
            "{{ type: etcd, peers: [{:?}], prefix: {:?} }}",
            self.server.url(),
            self.prefix
        )
    }

    /// The existing ones of these leases, with the microsecond at which each ends. `etcdctl` would need one process per
    /// lease, so this asks the member's HTTP gateway with `curl`.
    fn ends(&self, leases: &[i64]) -> HashMap<i64, i128> {
        let mut ends = HashMap::new();
        for some in leases.chunks(200) {
            let ask = |lease: &i64| {
                let data = format!(r#"data = "{{\"ID\":\"{lease}\"}}""#);
                format!(
                    "url = \"{}/v3/lease/timetolive\"\n{data}\nwrite-out = \"\\n\"\n",
                    self.server.url()
                )
            };
            let questions = some.iter().map(ask).collect::<Vec<_>>().join("next\n");
            let mut curl = Command::new("curl");
            curl.args(["-sS", "--fail", "--config", "-"]);
            let said = etcd::run(curl, questions.as_bytes())
                .unwrap_or_else(|error| panic!("curl: {error}"));
            let now = now_us();
            for line in said.lines() {
                let said: Value = serde_json::from_str(line).unwrap();
                let number =
                    |name: &str| said[name].as_str().unwrap_or("0").parse::<i64>().unwrap();
                if number("TTL") >= 0 {
                    ends.insert(number("ID"), now + i128::from(number("TTL")) * 1_000_000);
                }
            }
        }
        ends
    }

    /// The items that Teleport can read, without locks, as `etcdctl` shows them.
    pub fn dump(&self) -> EtcdDump {
        let rows = self.server.dump(&self.prefix);
        let leases: BTreeSet<i64> = rows
            .iter()
            .map(|row| row.lease)
            .filter(|lease| *lease != 0)
            .collect();
        let ends = self.ends(&leases.into_iter().collect::<Vec<_>>());
        let mut lines = EtcdDump::new();
        for row in rows {
            let key = row.key.strip_prefix(self.prefix.as_bytes()).unwrap();
            let ours = matches!(key.first(), Some(b'/' | b'.')) && !key.starts_with(b".locks/");
            let (Ok(value), true) = (STANDARD.decode(&row.value), ours && !row.value.is_empty())
            else {
                continue;
            };
            let expires = match row.lease {
                0 => None,
                // etcd removes a key together with its lease.
                lease => match ends.get(&lease) {
                    Some(at) => Some(*at),
                    None => continue,
                },
            };
            lines.insert(
                hex(key),
                (hex(&value), expires, row.mod_revision.to_string()),
            );
        }
        lines
    }
}

/// Parses the canonical dump of another store.
pub fn lines(dump: &[String]) -> EtcdDump {
    let line = |line: &String| {
        let parts: Vec<&str> = line.split(' ').collect();
        let [key, value, expires, revision] = parts[..] else {
            panic!("expected four words: {line}")
        };
        (
            key.to_owned(),
            (value.to_owned(), expires.parse().ok(), revision.to_owned()),
        )
    };
    dump.iter().map(line).collect()
}

/// Fails and prints the first keys that differ. Expiries may differ by [`NEAR_US`]. `revisions`: also
/// compares revisions.
pub fn assert_near(source: &EtcdDump, sink: &EtcdDump, revisions: bool) {
    let near = |a: Option<i128>, b: Option<i128>| match (a, b) {
        (Some(a), Some(b)) => (a - b).abs() <= NEAR_US,
        (a, b) => a == b,
    };
    let differs = |key: &&String| match (source.get(*key), sink.get(*key)) {
        (Some(a), Some(b)) => a.0 != b.0 || !near(a.1, b.1) || (revisions && a.2 != b.2),
        _ => true,
    };
    let differing: Vec<_> = source
        .keys()
        .chain(sink.keys())
        .filter(differs)
        .take(5)
        .collect();
    let show = |key: &String| {
        (
            source.get(key).map(|line| (&line.1, &line.2)),
            sink.get(key).map(|line| (&line.1, &line.2)),
        )
    };
    assert!(
        differing.is_empty(),
        "{} items in the source, {} in the sink; these differ: {:#?}",
        source.len(),
        sink.len(),
        differing
            .iter()
            .map(|key| (key, show(key)))
            .collect::<Vec<_>>()
    );
}

/// Whether keys and values are equal and expiries close.
pub fn are_near(source: &EtcdDump, sink: &EtcdDump) -> bool {
    let near = |a: Option<i128>, b: Option<i128>| {
        a.zip(b).map_or(a == b, |(a, b)| (a - b).abs() <= NEAR_US)
    };
    let same = |key: &String| {
        source
            .get(key)
            .zip(sink.get(key))
            .is_some_and(|(a, b)| a.0 == b.0 && near(a.1, b.1))
    };
    source.len() == sink.len() && source.keys().all(same)
}
