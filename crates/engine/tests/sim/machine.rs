//! Runs many tasks on one thread, in virtual time.
//!
//! The machine polls one task at a time, picked at random from those that were woken. If none was woken, it moves the
//! clock to the next alarm. So any order of events that real threads could produce can occur, and the same seed repeats
//! it.
//!
//! A process is a set of tasks. It can be suspended (SIGSTOP), or killed between any two polls (kill -9), which drops
//! its futures.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::model::UnixMicros;
use driftless_core::source::BoxedFuture;
use driftless_engine::clock::Clock;
use driftless_engine::lane::lane_executor::LaneExecutor;
use driftless_engine::lane::lane_runner::{LaneRunner, LaneStepResult};

use crate::rng::Rng;

/// The id of a process.
pub type Pid = u32;

type SimTask = Pin<Box<dyn Future<Output = ()>>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

#[derive(Default)]
struct TimerQueue {
    now: Duration,
    set: BTreeMap<(Duration, u64), Waker>,
    next: u64,
}

/// Virtual time.
#[derive(Clone, Default)]
pub struct VirtualClock(Arc<Mutex<TimerQueue>>);

impl VirtualClock {
    /// Moves time forward, and wakes the tasks whose alarm is due.
    pub fn advance(&self, by: Duration) {
        let mut alarms = lock(&self.0);
        alarms.now += by;
        let later = (alarms.now + Duration::from_nanos(1), 0);
        let kept = alarms.set.split_off(&later);
        let due = std::mem::replace(&mut alarms.set, kept);
        drop(alarms);
        due.into_values().for_each(Waker::wake);
    }

    /// How long until the next alarm.
    pub fn until_next(&self) -> Option<Duration> {
        let alarms = lock(&self.0);
        alarms
            .set
            .keys()
            .next()
            .map(|(at, _)| at.saturating_sub(alarms.now))
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> Duration {
        lock(&self.0).now
    }

    fn wall(&self) -> UnixMicros {
        self.now().as_micros() as UnixMicros
    }

    fn sleep(&self, pause: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + 'static>> {
        let until = self.now() + pause;
        Box::pin(SimSleep {
            clock: self.clone(),
            until,
            alarm: None,
        })
    }
}

struct SimSleep {
    clock: VirtualClock,
    until: Duration,
    alarm: Option<(Duration, u64)>,
}

impl Future for SimSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let mut alarms = lock(&this.clock.0);
        if let Some(alarm) = this.alarm.take() {
            alarms.set.remove(&alarm);
        }
        if alarms.now >= this.until {
            return Poll::Ready(());
        }
        alarms.next += 1;
        let alarm = (this.until, alarms.next);
        alarms.set.insert(alarm, cx.waker().clone());
        this.alarm = Some(alarm);
        Poll::Pending
    }
}

impl Drop for SimSleep {
    fn drop(&mut self) {
        if let Some(alarm) = self.alarm.take() {
            lock(&self.clock.0).set.remove(&alarm);
        }
    }
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct TaskSlot {
    pid: Pid,
    is_lane: bool,
    task: SimTask,
    woken: Arc<WakeFlag>,
}

impl TaskSlot {
    fn new(pid: Pid, is_lane: bool, task: SimTask) -> Self {
        Self {
            pid,
            is_lane,
            task,
            woken: Arc::new(WakeFlag(AtomicBool::new(true))),
        }
    }
}

/// Lanes that were started and are not yet among the tasks.
type SpawnedLanes = Arc<Mutex<Vec<(Pid, Pin<Box<dyn Future<Output = ()> + Send>>)>>>;

/// Polls the tasks of all processes.
pub struct SimExecutor {
    pub clock: VirtualClock,
    slots: Vec<TaskSlot>,
    spawned: SpawnedLanes,
    frozen: Vec<Pid>,
    /// Polls so far.
    pub polls: u64,
}

impl SimExecutor {
    pub fn new() -> Self {
        let clock = VirtualClock::default();
        Self {
            clock,
            slots: vec![],
            spawned: SpawnedLanes::default(),
            frozen: vec![],
            polls: 0,
        }
    }

    /// Starts a task of a process.
    pub fn spawn(&mut self, pid: Pid, task: impl Future<Output = ()> + 'static) {
        self.slots.push(TaskSlot::new(pid, false, Box::pin(task)));
    }

    /// The host on which a process runs its lanes.
    pub fn host(&self, pid: Pid) -> Arc<dyn LaneExecutor> {
        Arc::new(LaneHost {
            pid,
            spawned: Arc::clone(&self.spawned),
            clock: self.clock.clone(),
        })
    }

    /// Kills a process between two polls.
    pub fn kill(&mut self, pid: Pid) {
        self.adopt();
        // A dropped task may wake or spawn others, so drop it only when the list is in order.
        let (dead, alive) = std::mem::take(&mut self.slots)
            .into_iter()
            .partition(|slot| slot.pid == pid);
        self.slots = alive;
        self.frozen.retain(|frozen| *frozen != pid);
        drop::<Vec<TaskSlot>>(dead);
        lock(&self.spawned).retain(|(spawned, ..)| *spawned != pid);
    }

    /// Suspends a process, or resumes it.
    pub fn freeze(&mut self, pid: Pid, freeze: bool) {
        self.frozen.retain(|frozen| *frozen != pid);
        if freeze {
            self.frozen.push(pid);
        }
    }

    pub fn is_alive(&self, pid: Pid) -> bool {
        self.slots.iter().any(|slot| slot.pid == pid)
            || lock(&self.spawned)
                .iter()
                .any(|(spawned, ..)| *spawned == pid)
    }

    fn adopt(&mut self) {
        let spawned = lock(&self.spawned)
            .drain(..)
            .map(|(pid, lane)| TaskSlot::new(pid, true, lane))
            .collect::<Vec<_>>();
        self.slots.extend(spawned);
    }

    /// Polls one task; false if none was woken.
    pub fn step(&mut self, rng: &mut Rng) -> bool {
        self.adopt();
        let runs = |slot: &TaskSlot| {
            slot.woken.0.load(Ordering::Relaxed) && !self.frozen.contains(&slot.pid)
        };
        let count = self.slots.iter().filter(|slot| runs(slot)).count();
        if count == 0 {
            return false;
        }
        let pick = rng.below(count);
        let index = self
            .slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| runs(slot))
            .nth(pick)
            .map(|(index, _)| index);
        let index = index.expect("the pick is below the count");
        let slot = &mut self.slots[index];
        slot.woken.0.store(false, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&slot.woken));
        self.polls += 1;
        let ended = slot
            .task
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_ready();
        let pid = slot.pid;
        let is_lane = slot.is_lane;
        if ended {
            drop(self.slots.swap_remove(index));
        }
        if !is_lane {
            // A real lane is a thread that blocks on its channel. Here the channel does not wake the lane, so each poll
            // of its process does: only that process feeds it.
            for lane in self
                .slots
                .iter()
                .filter(|slot| slot.pid == pid && slot.is_lane)
            {
                lane.woken.0.store(true, Ordering::Relaxed);
            }
        }
        true
    }

    /// Moves the clock to the next alarm; false if there is none.
    pub fn jump(&mut self) -> bool {
        let Some(pause) = self.clock.until_next() else {
            return false;
        };
        self.clock.advance(pause);
        true
    }
}

/// How long after the end of a lane its process learns of it. Batches that are sent in between find no lane.
const TOLD_AFTER: Duration = Duration::from_millis(5);

struct LaneHost {
    pid: Pid,
    spawned: SpawnedLanes,
    clock: VirtualClock,
}

impl LaneExecutor for LaneHost {
    fn start(&self, _: String, runner: LaneRunner) -> BoxedFuture<'static, ()> {
        let (sender, ended) = tokio::sync::oneshot::channel();
        let clock = self.clock.clone();
        let lane = async move {
            let ended = run_lane(runner, clock.clone()).await;
            // A real thread drops its end of the channel some time before the process learns how the thread ended.
            clock.sleep(TOLD_AFTER).await;
            drop(sender.send(ended));
        };
        lock(&self.spawned).push((self.pid, Box::pin(lane)));
        Box::pin(async move { ended.await.unwrap_or_else(|_| Err(Error::stopped())) })
    }
}

/// Does what a lane's thread does, but polls where the thread would block.
async fn run_lane(mut runner: LaneRunner, clock: VirtualClock) -> Result<()> {
    loop {
        let fed = runner.receive();
        if runner.is_over() {
            return Err(Error::stopped());
        }
        if !fed {
            return runner.drain().await;
        }
        let mut alarm = match runner.turn().await? {
            LaneStepResult::Worked => clock.sleep(Duration::ZERO),
            LaneStepResult::Idle(until) => clock.sleep(
                until
                    .saturating_sub(clock.now())
                    .max(Duration::from_millis(1)),
            ),
        };
        let mut looked = false;
        // Yield until the alarm is due or work may have arrived. Other tasks may run first.
        std::future::poll_fn(|cx| {
            if std::mem::replace(&mut looked, true) {
                return Poll::Ready(());
            }
            if alarm.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
    }
}
