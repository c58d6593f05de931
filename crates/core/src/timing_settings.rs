//! Time as a value: how often driftless acts by itself, and how long a peer may take to answer.
//!
//! The configuration holds one [`TimingSettings`] and hands copies to the engine, the journal and the backends.
//! Production uses the default. Tests shorten the periods, so that they do not sit them out, and lengthen the limits,
//! so that a busy machine does not trip over them.
//!
//! Left out on purpose: pauses of a few milliseconds that tune batching or backoff, and facts of a protocol or a
//! vendor. These are constants beside the code that uses them.

use std::time::Duration;

pub use crate::steady_clock::{wall_clock, went_back};

/// The environment variable that overrides fields by name, such as `tick=100ms,answer=2m`. It is meant for tests.
pub const VARIABLE: &str = "DRIFTLESS_TIMING";

/// The periods and the limits of one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimingSettings {
    /// How often driftless acts by itself.
    pub periods: TaskPeriods,
    /// How long a peer may take.
    pub limits: PeerTimeouts,
}

/// How often driftless acts by itself. A shorter period costs more requests, and makes nothing fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskPeriods {
    /// The longest time between two commits of an idle pipeline: 2 s, a fifth of [`PeerTimeouts::takeover`].
    pub idle_commit: Duration,
    /// How often a pipeline asks for the source's head, updates and saves its status, and checks how much history the
    /// source retains; also how often a passive process reads the owner's record: 1 s.
    pub tick: Duration,
    /// If requests for the source's head fail, a session goes on until no change has arrived for this long: 5 s.
    pub linger: Duration,
    /// The longest pause between two attempts: 5 s. driftless notices within this time that a peer is back, and a peer
    /// that is down for a day gets no more than one connection attempt in each.
    pub retry: Duration,
    /// How often to check that no cluster runs on the destination: 5 s. A check costs one or two read units.
    pub guard: Duration,
    /// How often to check the source's tables: 30 s. A difference counts only if two checks in a row find it.
    pub tables: Duration,
    /// How often to look for a pipeline in the opposite direction, with one short query: 10 s. Until the next check,
    /// changes may loop.
    pub opposite: Duration,
    /// The pause between two checks of `gate --wait`: 2 s.
    pub gate: Duration,
    /// How often the journal saves its cursors and removes old segments: 5 s. An unneeded frame stays this much longer.
    pub tidy: Duration,
    /// How often to check a replication slot, with one short query: 10 s. At 1 GB/s of log, the slot can exceed its
    /// limit by 10 GB.
    pub slot: Duration,
    /// How often to read SQL sequences: 2 s. Each reading costs the source four short queries.
    pub sequences: Duration,
    /// The longest pause for a quiet shard, unless a longer one is configured: 1 s. A new record waits at most
    /// this long.
    pub quiet_shard: Duration,
    /// How long driftless leaves a shard to other readers: 12 s. Servers retry within 10 s, and then read within one.
    pub give_way: Duration,
    /// How long a watch may be silent before driftless requests its progress: 3 s.
    pub quiet_watch: Duration,
    /// How often a journal asks a stream without commit times for its head, unless a pipeline does: 1.5 s. Changes that
    /// arrive after twice that without an answer may be late, so no time in between is a recovery point.
    pub observe: Duration,
    /// How often a topic's writer checks whether its topic has lost records or gained partitions: 10 s.
    pub topic: Duration,
    /// How often a topic's reader passes the applied offsets to its consumer group: 5 s.
    pub offsets: Duration,
    /// The shortest time between two passes over a source without a stream: 1 s. If reads are billed, it is twice that.
    pub rescan: Duration,
    /// How long a file must be unchanged before it counts as finished: 1 s. Servers write files under their final
    /// names.
    pub settle: Duration,
    /// How long `promote` watches a source for writes: 3 s.
    pub quiet: Duration,
    /// How long after its start `run` compares a replica that nobody has watched meanwhile: 10 s.
    pub first_verify: Duration,
    /// How often `run` ships new changes to a backup: 10 s. Each time costs an object.
    pub backup: Duration,
    /// How often to list a small bucket, and to look for the recording of a session that has ended: 20 s.
    pub listing: Duration,
    /// How often `run` logs in anew on each side: 30 s. Only that shows a moved name or a changed password.
    pub fresh_login: Duration,
    /// How long a trouble must last before `notify` tells of it: 15 s. It is over once it has been gone twice as long.
    pub notify: Duration,
}

/// How long a peer may take. After a limit, driftless gives up on the request or treats the peer as gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerTimeouts {
    /// LIMIT: how long an owner's record must not change before another process may claim the pipeline: 10 s. That is
    /// five missed commits, or four missed keepalives.
    pub takeover: Duration,
    /// LIMIT: how long a command watches that record to learn whether the owner is alive: 3 s. It must be longer than
    /// [`TaskPeriods::keepalive`].
    pub owner_watch: Duration,
    /// LIMIT: for a running process to report its status, which it has in memory: 2 s.
    pub status: Duration,
    /// LIMIT: for an answer that a command or a check can do without, such as the source's head, its heartbeats, its
    /// promotion record, or a count of items: 5 s. Operators wait for these during an outage, when a region may accept
    /// connections but never answer.
    pub answer: Duration,

    /// LIMIT: for both sides to report the settings that driftless compares: 10 s. After that, it does not compare.
    pub facts: Duration,
    /// LIMIT: for the source to report its head, before it counts as silent: 10 s. Shards need some seconds. A
    /// longer silence counts as lag, so that operators notice it.
    pub silence: Duration,
    /// LIMIT: for progress that must come: 30 s. `promote` waits this long for a running process to finish its writes
    /// and for the next change or a backup that it needs, and a topic's reader for a record that must exist.
    pub progress: Duration,
    /// LIMIT: how long `promote` copies objects: 10 s. It is short, because auth servers can start without them.
    pub last_pass: Duration,
    /// LIMIT: how long a stopping process retries commits that the destination refuses: 10 s. Giving up loses no data.
    /// It is long enough for a leader election or a server restart, and ends before a service manager kills the
    /// process.
    pub stop_grace: Duration,
    /// LIMIT: for a stopping process to clean up at its source, or to leave its consumer group: 2 s.
    pub leave: Duration,
    /// LIMIT: for a request to a service, and for a broker to accept a record or end a transaction: 20 s. They
    /// usually take milliseconds, a page of 1 MB a few hundred, and an election a second or two.
    pub request: Duration,
    /// LIMIT: for a round trip or two: 5 s. That is a connection to a service, or an answer to a ping.
    pub connect: Duration,
    /// LIMIT: for one attempt to connect to a database, login included, if the connection string sets no limit: 30 s.
    /// libpq would wait forever.
    pub login: Duration,
    /// LIMIT: for a database to write a lane's keepalive: 2 s. A keepalive that takes longer is useless.
    pub keepalive: Duration,
    /// LIMIT: for a watch to open, to answer or to advance, before it counts as dead: 10 s. An election takes
    /// seconds.
    pub watch: Duration,
    /// LIMIT: for a broker to answer a request for metadata or offsets: 5 s.
    pub broker: Duration,
}

impl Default for TaskPeriods {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self {
            idle_commit: seconds(2),
            tick: seconds(1),
            linger: seconds(5),
            retry: seconds(5),
            guard: seconds(5),
            tables: seconds(30),
            opposite: seconds(10),
            gate: seconds(2),
            tidy: seconds(5),
            slot: seconds(10),
            sequences: seconds(2),
            quiet_shard: seconds(1),
            give_way: seconds(12),
            quiet_watch: seconds(3),
            observe: Duration::from_millis(1_500),
            topic: seconds(10),
            offsets: seconds(5),
            rescan: seconds(1),
            settle: seconds(1),
            quiet: seconds(3),
            first_verify: seconds(10),
            backup: seconds(10),
            listing: seconds(20),
            fresh_login: seconds(30),
            notify: seconds(15),
        }
    }
}

impl Default for PeerTimeouts {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self {
            takeover: seconds(10),
            owner_watch: seconds(3),
            status: seconds(2),
            answer: seconds(5),

            facts: seconds(10),
            silence: seconds(10),
            progress: seconds(30),
            last_pass: seconds(10),
            stop_grace: seconds(10),
            leave: seconds(2),
            request: seconds(20),
            connect: seconds(5),
            login: seconds(30),
            keepalive: seconds(2),
            watch: seconds(10),
            broker: seconds(5),
        }
    }
}

impl TaskPeriods {
    /// How long a lane without changes waits before it commits a new position: 1 s. Otherwise each change in one lane
    /// would make all other lanes commit, too. The cost: the source keeps its history this much longer.
    pub fn position_delay(&self) -> Duration {
        self.idle_commit / 2
    }

    /// The time between two keepalives of a lane: 2.5 s. An idle lane commits sooner, so ordinary work needs none.
    pub fn keepalive(&self) -> Duration {
        self.idle_commit * 5 / 4
    }

    /// The time between two heartbeats of `notify`: 30 s.
    pub fn heartbeat(&self) -> Duration {
        self.notify * 2
    }
}

impl PeerTimeouts {
    /// Replaces [`PeerTimeouts::owner_watch`] in commands that are unsafe while the owner is alive, such as `promote`: 7 s.
    /// An owner whose source does not answer may leave its record unchanged for five seconds.
    pub fn long_owner_watch(&self) -> Duration {
        self.owner_watch * 7 / 3
    }

    /// How long a lane waits for the answer to a keepalive, before it sends the next one: 2.5 s.
    pub fn keepalive_answer(&self) -> Duration {
        self.takeover / 4
    }

    /// How long driftless tries to open another watch, before it reports that the cluster does not answer: 15 s.
    pub fn rewatch(&self) -> Duration {
        self.watch * 3 / 2
    }
}

impl TimingSettings {
    /// Returns every period and limit with its name in [`VARIABLE`].
    pub fn fields(&mut self) -> [(&'static str, &mut Duration); 41] {
        let Self { periods, limits } = self;
        [
            ("idle_commit", &mut periods.idle_commit),
            ("tick", &mut periods.tick),
            ("linger", &mut periods.linger),
            ("retry", &mut periods.retry),
            ("guard", &mut periods.guard),
            ("tables", &mut periods.tables),
            ("opposite", &mut periods.opposite),
            ("gate", &mut periods.gate),
            ("tidy", &mut periods.tidy),
            ("slot", &mut periods.slot),
            ("sequences", &mut periods.sequences),
            ("quiet_shard", &mut periods.quiet_shard),
            ("give_way", &mut periods.give_way),
            ("quiet_watch", &mut periods.quiet_watch),
            ("observe", &mut periods.observe),
            ("topic", &mut periods.topic),
            ("offsets", &mut periods.offsets),
            ("rescan", &mut periods.rescan),
            ("settle", &mut periods.settle),
            ("quiet", &mut periods.quiet),
            ("first_verify", &mut periods.first_verify),
            ("backup", &mut periods.backup),
            ("listing", &mut periods.listing),
            ("fresh_login", &mut periods.fresh_login),
            ("notify", &mut periods.notify),
            ("takeover", &mut limits.takeover),
            ("owner_watch", &mut limits.owner_watch),
            ("status", &mut limits.status),
            ("answer", &mut limits.answer),
            ("facts", &mut limits.facts),
            ("silence", &mut limits.silence),
            ("progress", &mut limits.progress),
            ("last_pass", &mut limits.last_pass),
            ("stop_grace", &mut limits.stop_grace),
            ("leave", &mut limits.leave),
            ("request", &mut limits.request),
            ("connect", &mut limits.connect),
            ("login", &mut limits.login),
            ("keepalive", &mut limits.keepalive),
            ("watch", &mut limits.watch),
            ("broker", &mut limits.broker),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_times_have_their_documented_defaults() {
        let TimingSettings { periods, limits } = TimingSettings::default();
        assert_eq!(
            [periods.position_delay(), periods.keepalive()].map(|time| time.as_millis()),
            [1_000, 2_500]
        );
        let derived = [
            limits.long_owner_watch(),
            limits.keepalive_answer(),
            limits.rewatch(),
        ];
        assert_eq!(derived.map(|time| time.as_millis()), [7_000, 2_500, 15_000]);
    }

    #[test]
    fn every_field_has_a_name() {
        assert_eq!(
            TimingSettings::default().fields().len() * size_of::<Duration>(),
            size_of::<TimingSettings>()
        );
    }
}
