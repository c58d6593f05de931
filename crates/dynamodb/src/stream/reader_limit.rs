//! Decides when driftless may read a stream that auth servers read too. Pure: the caller passes the times.
//!
//! AWS promises two readers for a shard, and may refuse a third. A refused auth server drops its caches and retries,
//! which driftless cannot see. So beside two servers, driftless *gives way* whenever one may be waiting for a place: it
//! pauses for longer than a server's retry. If there is no room for three, driftless is then the one that is refused.
//! <https://docs.aws.amazon.com/amazondynamodb/latest/developerguide/Streams.html#Streams.Processing>

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// LIMIT: refusals in a row after which there counts as being no room for driftless.
const REFUSALS: u32 = 3;
/// LIMIT: after this long beside the same two servers, there is room for three. A heartbeat is valid for half as long,
/// so both servers have really run.
const PROVEN: Duration = Duration::from_secs(20 * 60);

/// For each auth server with a valid heartbeat, when that expires.
pub(crate) type AuthServerExpiries = BTreeMap<String, i64>;

/// Returns how many readers AWS promises for a shard. A global table takes one place for its own replication.
pub(crate) fn places(is_global: bool) -> usize {
    if is_global { 1 } else { 2 }
}

/// What is known about the other readers of a stream.
#[derive(Debug, Default)]
pub(crate) struct OtherStreamReaders {
    /// How long driftless gives way.
    pause: Duration,
    servers: Option<AuthServerExpiries>,
    /// Since when no server has come or gone, and driftless was not refused.
    steady_since: Option<Instant>,
    paused_until: Option<Instant>,
    /// The end of the short pause for a server that is starting.
    starting_until: Option<Instant>,
    refusals: u32,
    is_global: bool,
    /// When the last page arrived, plus the time for which driftless has given way since.
    served: Option<Instant>,
}

impl OtherStreamReaders {
    pub(crate) fn new(pause: Duration) -> Self {
        Self {
            pause,
            ..Self::default()
        }
    }

    /// Notes whether the table belongs to a global table.
    pub(crate) fn set_global(&mut self, is_global: bool) {
        self.is_global = is_global;
    }

    /// Whether auth servers take all places of a shard.
    pub(crate) fn is_crowded(&self) -> bool {
        self.servers
            .as_ref()
            .is_some_and(|servers| servers.len() >= places(self.is_global))
    }

    /// Whether nothing has changed for the time `long`.
    pub(crate) fn is_steady(&self, now: Instant, long: Duration) -> bool {
        self.steady_since.is_some_and(|since| now >= since + long)
    }

    /// Whether driftless might take the place of a server.
    pub(crate) fn is_wary(&self, now: Instant) -> bool {
        self.is_crowded() && !self.is_steady(now, PROVEN)
    }

    /// Whether AWS keeps refusing driftless beside two servers.
    pub(crate) fn has_no_room(&self) -> bool {
        self.refusals >= REFUSALS
    }

    /// Whether a page has arrived within `limit`. The pauses of driftless do not count.
    pub(crate) fn was_served(&self, now: Instant, limit: Duration) -> bool {
        self.served.is_some_and(|at| now <= at + limit)
    }

    /// Returns until when driftless gives way, if it does.
    pub(crate) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.paused_until
            .max(self.starting_until)
            .filter(|until| now < *until)
    }

    /// Notes the servers that are alive. Any new heartbeat may be that of a restart.
    pub(crate) fn set_servers(&mut self, now: Instant, servers: AuthServerExpiries) {
        let known = self.servers.as_ref();
        let has_news = known.is_some_and(|known| {
            servers
                .iter()
                .any(|(id, until)| known.get(id) != Some(until))
        });
        if known.is_none_or(|known| known.keys().ne(servers.keys())) {
            self.steady_since = Some(now);
        }
        self.servers = Some(servers);
        if !self.is_crowded() {
            self.refusals = 0;
        } else if has_news {
            self.give_way(now);
        }
    }

    /// Lets the servers take their places first, if they may need both.
    pub(crate) fn give_way(&mut self, now: Instant) {
        if self.is_wary(now) && self.paused_until <= Some(now) {
            self.paused_until = Some(now + self.pause);
            self.served = self.served.map(|at| at + self.pause);
        }
    }

    /// Notes a server that has no heartbeat yet. Its first retries come within seconds.
    pub(crate) fn starting(&mut self, now: Instant) {
        self.starting_until = Some(now + self.pause / 4);
    }

    pub(crate) fn refused(&mut self, now: Instant) {
        if self.is_crowded() {
            self.refusals += 1;
            self.steady_since = Some(now);
        }
    }

    /// Notes a page. After a refusal, driftless may have slipped into the place of a server.
    pub(crate) fn served(&mut self, now: Instant) {
        self.served = self.paused_until.max(Some(now));
        if std::mem::take(&mut self.refusals) > 0 {
            self.give_way(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays one event a minute. A letter is a server's heartbeat, its capital the end of that server, `-` a refusal and
    /// `+` a page. Returns `p` for each event that pauses, and `n` while there is no room.
    fn play(events: &str) -> String {
        let mut readers = OtherStreamReaders::new(Duration::from_secs(12));
        let mut servers = AuthServerExpiries::new();
        let start = Instant::now();
        let outcome = |(minute, event): (u32, char)| {
            let now = start + Duration::from_secs(60) * minute;
            match event {
                '-' => readers.refused(now),
                '+' => readers.served(now),
                'a'..='z' => drop(servers.insert(event.into(), minute.into())),
                _ => drop(servers.remove(&event.to_lowercase().to_string())),
            }
            readers.set_servers(now, servers.clone());
            if readers.has_no_room() {
                'n'
            } else {
                readers.paused_until(now).map_or('.', |_| 'p')
            }
        };
        (0..).zip(events.chars()).map(outcome).collect()
    }

    #[test]
    fn driftless_gives_way_until_three_readers_are_proven() {
        for (events, expected) in [
            ("aa---+", "......"),
            ("ab---B", ".p..n."),
            ("ab+a--+-", ".p.p..p."),
            ("ab++++++++++++++++++aab-+c", ".p..................p...pp"),
        ] {
            assert_eq!(play(events), expected, "{events}");
        }
    }

    #[test]
    fn one_auth_server_fills_the_stream_of_a_global_table() {
        let mut readers = OtherStreamReaders::new(Duration::from_secs(1));
        readers.set_servers(Instant::now(), [("a".to_owned(), 1)].into());
        assert!(!readers.is_crowded());
        readers.set_global(true);
        assert!(readers.is_crowded());
    }
}
