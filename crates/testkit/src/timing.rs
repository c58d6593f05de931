//! The one [`TimingSettings`] of all tests: short periods, so that no test sits one out, and long limits, so that none
//! trips over a busy machine. Only the test of a limit sets it short, with `TestSite::timing` or in its own options.

use std::time::Duration;

use driftless_core::timing_settings::{PeerTimeouts, TaskPeriods, TimingSettings};

use crate::test_size;

/// The timing of this run. Proofs at full size measure the product, so they get its defaults.
pub fn timing() -> TimingSettings {
    // A repair would hide a change that the engine has lost.
    let first_verify = Duration::from_secs(3_600);
    if test_size::full() {
        return TimingSettings {
            periods: TaskPeriods {
                first_verify,
                ..TaskPeriods::default()
            },
            ..TimingSettings::default()
        };
    }
    let millis = Duration::from_millis;
    let long = Duration::from_secs(60);
    let usual = PeerTimeouts::default();
    // Shorter periods would keep an unoptimised program busy with idle work.
    let periods = TaskPeriods {
        idle_commit: millis(500),
        tick: millis(200),
        linger: millis(1_000),
        retry: millis(1_000),
        guard: millis(1_000),
        tables: millis(6_000),
        opposite: millis(1_000),
        gate: millis(200),
        tidy: millis(500),
        slot: millis(2_000),
        sequences: millis(400),
        quiet_shard: millis(250),
        give_way: millis(3_000),
        quiet_watch: millis(500),
        observe: millis(700),
        topic: millis(2_000),
        offsets: millis(1_000),
        rescan: millis(200),
        settle: millis(250),
        quiet: millis(100),
        first_verify,
        backup: millis(500),
        listing: millis(2_000),
        fresh_login: millis(6_000),
        notify: millis(1_000),
    };
    let limits = PeerTimeouts {
        // A process that follows a dead owner sits these two out, so they cannot be long. A live owner shows itself
        // four times as often as in production, which is its margin on a busy machine.
        takeover: usual.takeover,
        owner_watch: usual.owner_watch,
        status: long,
        answer: long,

        facts: long,
        silence: long,
        progress: 2 * long,
        last_pass: long,
        stop_grace: long,
        // Every stop beside a silent source sits this out, and nothing fails when it expires.
        leave: Duration::from_secs(10),
        request: long,
        connect: long,
        login: long,
        keepalive: long,
        watch: long,
        broker: long,
    };
    TimingSettings { periods, limits }
}

/// [`timing`] as the value of `DRIFTLESS_TIMING`.
pub fn variable() -> String {
    timing()
        .fields()
        .map(|(name, time)| format!("{name}={}ms", time.as_millis()))
        .join(",")
}
