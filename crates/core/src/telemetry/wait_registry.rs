//! Shows what this process waits for.
//!
//! Code that may wait long registers its wait here. After ten seconds the wait appears in the log and in the status of
//! its pipeline. This file neither ends nor prolongs a wait.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// LIMIT: how long a wait lasts before it is logged. In the first minute, the log line repeats at this interval.
const LOG_AFTER: Duration = Duration::from_secs(10);
/// LIMIT: interval between log lines about a wait that is over a minute old. A day's wait must not fill the log.
const LATE_INTERVAL: Duration = Duration::from_secs(60);

tokio::task_local! {
    /// The pipeline that the current task works for.
    static PIPELINE: Arc<str>;
}

static WAITS: Mutex<WaitRegistry> = Mutex::new(WaitRegistry {
    next: 0,
    open: BTreeMap::new(),
});

struct WaitRegistry {
    next: u64,
    /// The waits in progress, by number. The waits of one pipeline are nested like calls, so the newest wait is what
    /// blocks the older waits.
    open: BTreeMap<u64, RegisteredWait>,
}

struct RegisteredWait {
    pipeline: Option<Arc<str>>,
    what: Cow<'static, str>,
    since: Instant,
    /// How long the wait had lasted when it was last logged.
    logged: Option<Duration>,
    /// Whether the waiting code logs this wait itself, with more details.
    caller_logs: bool,
}

/// A registered wait. It ends when this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct WaitGuard(u64);

impl WaitGuard {
    /// Registers what the current task waits for, such as "the source to list its tables".
    pub fn on(what: impl Into<Cow<'static, str>>) -> Self {
        Self::begin(what.into(), false, Instant::now())
    }

    /// Registers what the current task waits for, but does not log the wait: the caller does that itself.
    pub fn logged_by_caller(what: impl Into<Cow<'static, str>>) -> Self {
        Self::begin(what.into(), true, Instant::now())
    }

    /// Registers a wait like [`WaitGuard::on`], but counts its duration from the earlier time `since`.
    pub fn since(since: Instant, what: impl Into<Cow<'static, str>>) -> Self {
        Self::begin(what.into(), false, since)
    }

    fn begin(what: Cow<'static, str>, caller_logs: bool, since: Instant) -> Self {
        let pipeline = PIPELINE.try_with(Arc::clone).ok();
        let wait = RegisteredWait {
            pipeline,
            what,
            since,
            logged: None,
            caller_logs,
        };
        let mut waits = lock();
        waits.next += 1;
        let number = waits.next;
        waits.open.insert(number, wait);
        Self(number)
    }

    /// Replaces the description of the wait, for example to name the process that holds a lock.
    pub fn describe(&self, what: impl Into<Cow<'static, str>>) {
        if let Some(wait) = lock().open.get_mut(&self.0) {
            wait.what = what.into();
        }
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        let ended = lock().open.remove(&self.0);
        if let Some(RegisteredWait {
            pipeline,
            what,
            since,
            logged: Some(_),
            ..
        }) = ended
        {
            let pipeline = pipeline.as_deref();
            let seconds = since.elapsed().as_secs();
            tracing::info!(pipeline, seconds, "no longer waiting for {what}");
        }
    }
}

/// Runs `work`, and registers a wait with the description `what` until `work` ends.
pub async fn waiting<T>(what: impl Into<Cow<'static, str>>, work: impl Future<Output = T>) -> T {
    let _waits = WaitGuard::on(what);
    work.await
}

/// Runs `work` on behalf of a pipeline, whose status then shows what `work` waits for.
pub async fn of_pipeline<T>(pipeline: Arc<str>, work: impl Future<Output = T>) -> T {
    PIPELINE.scope(pipeline, work).await
}

/// Returns what a pipeline waits for, in one sentence, if the wait has lasted longer than ten seconds.
pub fn long(pipeline: &str) -> Option<String> {
    let now = Instant::now();
    let waits = lock();
    let (_, wait) = newest_long_waits(&waits.open, now)
        .into_iter()
        .find(|(of, _)| of.as_deref() == Some(pipeline))?;
    let wait = waits.open.get(&wait)?;
    Some(format!(
        "waiting for {} ({} s so far)",
        wait.what,
        now.saturating_duration_since(wait.since).as_secs()
    ))
}

/// Logs long waits. Never returns.
pub async fn log_long_waits() {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        log_due_waits(Instant::now());
    }
}

fn log_due_waits(now: Instant) {
    let mut waits = lock();
    for (pipeline, number) in newest_long_waits(&waits.open, now) {
        let Some(wait) = waits.open.get_mut(&number) else {
            continue;
        };
        let lasted = now.saturating_duration_since(wait.since);
        if wait.caller_logs || !is_due(lasted, wait.logged) {
            continue;
        }
        wait.logged = Some(lasted);
        let pipeline = pipeline.as_deref();
        let seconds = lasted.as_secs();
        tracing::warn!(pipeline, seconds, "still waiting for {}", wait.what);
    }
}

/// Returns, for each pipeline, the number of its newest wait that has lasted at least [`LOG_AFTER`].
fn newest_long_waits(
    open: &BTreeMap<u64, RegisteredWait>,
    now: Instant,
) -> BTreeMap<Option<Arc<str>>, u64> {
    let long = open
        .iter()
        .filter(|(_, wait)| now.saturating_duration_since(wait.since) >= LOG_AFTER);
    long.map(|(number, wait)| (wait.pipeline.clone(), *number))
        .collect()
}

fn is_due(lasted: Duration, logged: Option<Duration>) -> bool {
    let pause = if lasted > LATE_INTERVAL {
        LATE_INTERVAL
    } else {
        LOG_AFTER
    };
    lasted >= LOG_AFTER && logged.is_none_or(|logged| lasted >= logged + pause)
}

fn lock() -> MutexGuard<'static, WaitRegistry> {
    WAITS.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_wait_is_logged_every_ten_seconds_then_every_minute() {
        let mut logged = None;
        let mut times = Vec::new();
        for second in 0..=200 {
            let lasted = Duration::from_secs(second);
            if is_due(lasted, logged) {
                logged = Some(lasted);
                times.push(second);
            }
        }
        assert_eq!(times, [10, 20, 30, 40, 50, 60, 120, 180]);
    }

    #[tokio::test]
    async fn status_names_the_innermost_long_wait() {
        let pipeline: Arc<str> = "waits-of-a-test".into();
        let (outer, inner) = of_pipeline(Arc::clone(&pipeline), async {
            (WaitGuard::on("the source"), WaitGuard::on("its lock"))
        })
        .await;
        assert_eq!(long(&pipeline), None, "no wait is long yet");
        for wait in [&outer, &inner] {
            lock().open.get_mut(&wait.0).unwrap().since -= Duration::from_secs(34);
        }
        assert_eq!(
            long(&pipeline).as_deref(),
            Some("waiting for its lock (34 s so far)")
        );
        inner.describe("process 7");
        assert_eq!(
            long(&pipeline).as_deref(),
            Some("waiting for process 7 (34 s so far)")
        );
        drop(inner);
        assert_eq!(
            long(&pipeline).as_deref(),
            Some("waiting for the source (34 s so far)")
        );
        drop(outer);
        assert_eq!(long(&pipeline), None);
    }
}
