//! Runs one listener across lost connections, and keeps its last steps, so that a tail can resume.
//!
//! A listener of audit events covers only a *window*: the events of the last hour. An event that is written later than
//! that after its own time is *late*. Whenever the window moves, a search finds the late events of the last week.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use driftless_core::backoff::{jitter, pause};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::UnixMicros;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use crate::api::listen_request::TargetChange::{AddTarget, RemoveTarget};
use crate::api::structured_query::field_filter::Operator;
use crate::api::target::{DocumentsTarget, QueryTarget, ResumeType, TargetType, query_target};
use crate::api::value::ValueType::IntegerValue;
use crate::api::{Document, ListenRequest, Target};
use crate::config_keys::FirestoreOptions;
use crate::connect::FirestoreCollectionClient;
use crate::listen_state_machine::{
    ConsistentChangeSet, DocumentBody, DocumentUpdate, ENTRY_BYTES, ListenConsistentPoint,
    ListenStateMachine, ListenerAction, TARGET,
};
use crate::query_builder::FirestoreQuery;
use crate::row_body::{CREATED, SECOND, id_of, micros};

/// LIMIT: how far back driftless reads a document. Firestore allows an hour.
pub(crate) const PAST: UnixMicros = 50 * 60 * SECOND;
/// The least length of the window, and how often it moves.
const WINDOW: UnixMicros = 3600 * SECOND;
const MOVE_EVERY: UnixMicros = WINDOW / 3;
/// LIMIT: days before the window in which late events are found. Teleport completes abandoned sessions after one.
const LATE_DAYS: i64 = 7;
const DAY: i64 = 86_400;
/// The shortest time between two requests for a consistent point. Each costs a read.
const PROBE_EVERY: Duration = Duration::from_millis(100);
/// LIMIT: doubted documents that are read at once. Hardly any of them exists.
const DOUBTS_AT_ONCE: usize = 500;
const ATTEMPT: &str = "listen to documents";

/// The listeners of state in this process. Pipelines that share a reader open a store each.
static LISTENERS: Mutex<Vec<(FirestoreOptions, Weak<Mutex<ListenStateMachine>>)>> =
    Mutex::new(Vec::new());

/// See [`ListenStateMachine::note_read`].
pub(crate) fn note_read(options: &FirestoreOptions, document: &Document, at: UnixMicros) {
    for listener in LISTENERS
        .lock()
        .iter()
        .filter(|(of, _)| of == options)
        .filter_map(|(_, listener)| listener.upgrade())
    {
        listener.lock().note_read(document, at);
    }
}

/// The steps that a series still has.
#[derive(Default)]
pub(crate) struct RecentChangeSetBuffer {
    /// Each step that has changes, after the time of the consistent point before it.
    pub(crate) steps: VecDeque<Arc<(UnixMicros, ConsistentChangeSet)>>,
    bytes: usize,
    /// All changes between these two times are here. `None` until the first consistent point of state.
    pub(crate) span: Option<(UnixMicros, UnixMicros)>,
    /// Why the last stream has reached no consistent point.
    pub(crate) failure: Option<(ErrorKind, String)>,
}

impl RecentChangeSetBuffer {
    /// Drops the oldest steps for as long as `is_needless` says so.
    pub(crate) fn trim(&mut self, is_needless: impl Fn(&Self, &ConsistentChangeSet) -> bool) {
        while let Some(oldest) = self
            .steps
            .front()
            .filter(|oldest| is_needless(self, &oldest.1))
            .cloned()
        {
            self.steps.pop_front();
            self.bytes -= oldest.1.bytes;
            self.span = self.span.map(|(_, end)| (oldest.1.time, end));
        }
    }
}

/// A running listener. It ends when this is dropped.
pub(crate) struct RunningFirestoreListener {
    pub(crate) log: watch::Sender<RecentChangeSetBuffer>,
    /// The time that the listener must reach soon.
    wanted: watch::Sender<UnixMicros>,
    _task: JoinSet<()>,
}

impl RunningFirestoreListener {
    /// Starts to listen. Audit events are followed `after` a time, and state from its first consistent point on.
    pub(crate) fn start(
        client: &FirestoreCollectionClient,
        memory: usize,
        after: Option<UnixMicros>,
    ) -> Self {
        let listener = Arc::new(Mutex::new(ListenStateMachine::new(
            client.options().contents(),
            memory / 32,
        )));
        if after.is_none() {
            let mut all = LISTENERS.lock();
            all.retain(|(_, listener)| listener.strong_count() > 0);
            all.push((client.options().clone(), Arc::downgrade(&listener)));
        }
        let log = watch::Sender::new(RecentChangeSetBuffer {
            span: after.map(|after| (after, after)),
            ..RecentChangeSetBuffer::default()
        });
        let (wanted, wishes) = watch::channel(UnixMicros::MIN);
        let mut task = JoinSet::new();
        // An earlier process may have ended just before its next search.
        let window = after.map(|after| ListenWindow {
            moved: after,
            unsearched: Some(after - MOVE_EVERY),
            late: Vec::new(),
        });
        task.spawn(
            ListenStreamFollower {
                client: client.clone(),
                listener,
                log: log.clone(),
                wanted: wishes,
                memory,
                window,
            }
            .run(),
        );
        Self {
            log,
            wanted,
            _task: task,
        }
    }

    /// Asks for a consistent point at or after `time`. A quiet stream need not send any.
    pub(crate) fn hurry_to(&self, time: UnixMicros) {
        self.wanted
            .send_modify(|wanted| *wanted = time.max(*wanted));
    }

    /// Whether the listener has given up.
    pub(crate) fn has_ended(&self) -> bool {
        self.wanted.is_closed()
    }

    /// Waits until the log reaches `time`, and returns its end.
    pub(crate) async fn reach(&self, time: UnixMicros) -> Result<UnixMicros> {
        let mut log = self.log.subscribe();
        loop {
            match &*log.borrow_and_update() {
                RecentChangeSetBuffer {
                    span: Some((_, end)),
                    ..
                } if *end >= time => return Ok(*end),
                RecentChangeSetBuffer {
                    failure: Some((error_kind, what)),
                    ..
                } => return Err(Error::new(*error_kind, what)),
                _ => {}
            }
            log.changed().await.expect("the series has the sender");
        }
    }
}

struct ListenWindow {
    /// The window begins [`WINDOW`] before this time.
    moved: UnixMicros,
    /// Since when late events may have been written, if a search is due.
    unsearched: Option<UnixMicros>,
    /// What the last search has found. It joins the next step, as if it was written at the time of the search.
    late: Vec<(String, DocumentUpdate)>,
}

struct ListenStreamFollower {
    client: FirestoreCollectionClient,
    listener: Arc<Mutex<ListenStateMachine>>,
    log: watch::Sender<RecentChangeSetBuffer>,
    wanted: watch::Receiver<UnixMicros>,
    memory: usize,
    /// Set for audit events.
    window: Option<ListenWindow>,
}

impl ListenStreamFollower {
    async fn run(mut self) {
        let mut failures = 0;
        loop {
            let before = self.reached();
            let ended = Box::pin(self.follow()).await;
            failures = if self.reached() == before {
                failures + 1
            } else {
                0
            };
            if let Err(error) = ended {
                let may_pass = error.kind().is_transient() || error.kind() == ErrorKind::Refused;
                // The service ends healthy streams, too.
                if failures > 0 || !may_pass {
                    self.log
                        .send_modify(|log| log.failure = Some((error.kind(), error.to_string())));
                }
                if !may_pass {
                    return;
                }
            }
            sleep(jitter(pause(
                PROBE_EVERY,
                self.client.options().timing.periods.retry,
                failures,
            )))
            .await;
        }
    }

    fn reached(&self) -> Option<UnixMicros> {
        self.log.borrow().span.map(|(_, end)| end)
    }

    /// Reads one stream, until it fails or another one is needed.
    async fn follow(&mut self) -> Result<()> {
        let (target, least) = self.target().await?;
        let (probes, mut queue) = mpsc::unbounded_channel();
        let database = self.client.database();
        let requests = stream::iter([AddTarget(target)])
            .chain(stream::poll_fn(move |context| queue.poll_recv(context)));
        let request = move |change| ListenRequest {
            database: database.clone(),
            target_change: Some(change),
            ..ListenRequest::default()
        };
        let mut answers = self.client.listen(requests.map(request)).await?;
        let mut probe = TARGET;
        let mut next_probe = Instant::now();
        let limit = self.client.options().timing.limits.request;
        // The time by which a message must arrive, while the stream owes a consistent point.
        let mut due = Some(Instant::now() + limit);
        loop {
            let is_behind = self.reached() < Some(*self.wanted.borrow_and_update());
            let answer = tokio::select! {
                            biased;
                            answer = answers.message() => answer.transpose().unwrap_or_else(|| Err(Status::unavailable(""))),
                            () = sleep_until(due.unwrap_or(next_probe)), if due.is_some() => Err(Status::deadline_exceeded("")),
                            _ = self.wanted.changed() => continue,
                            () = sleep_until(next_probe), if is_behind && due.is_none() => {
                                // A new target forces a consistent point. If the stream is gone, its answers say why.
                                let target_type = Some(TargetType::Documents(DocumentsTarget { documents: vec![self.client.absent()] }));
                                let new = AddTarget(Target { target_id: probe + 1, target_type, ..Target::default() });
                                let old = (probe != TARGET).then_some(RemoveTarget(probe));
                                old.into_iter().chain([new]).for_each(|change| drop(probes.send(change)));
                                probe += 1;
            next_probe = Instant::now() + PROBE_EVERY;
            due = Some(Instant::now() + limit);
                                continue;
                            }
                        };
            let Some(message) = answer
                .map_err(|status| self.client.translate_error(ATTEMPT, &status))?
                .response_type
            else {
                continue;
            };
            let outcome = self.listener.lock().take(message);
            self.check_memory(self.listener.lock().bytes())?;
            match outcome {
                ListenerAction::Wait => due = due.map(|_| Instant::now() + limit),
                ListenerAction::StartOver => return Ok(()),
                ListenerAction::Removed(code) => {
                    return Err(self
                        .client
                        .translate_error(ATTEMPT, &Status::new(code.into(), "")));
                }
                ListenerAction::Confirm(point) if Some(point.time) < least => break,
                ListenerAction::Confirm(point) if !self.is_true(&point).await? => {
                    if self.window.is_some() {
                        // An event may also have left the window, because someone has changed its time.
                        break;
                    }
                    self.listener.lock().forget_token();
                    return Err(self.client.incomplete());
                }
                ListenerAction::Confirm(point) => {
                    let time = point.time;
                    let step = self.listener.lock().step(point);
                    self.append(step);
                    due = None;
                    if let Some(window) = self
                        .window
                        .as_mut()
                        .filter(|window| time >= window.moved + MOVE_EVERY)
                    {
                        window.unsearched = Some(window.moved);
                        window.moved = time;
                        break;
                    }
                }
            }
        }
        // A listener of events needs no history: their update times say which are new.
        *self.listener.lock() =
            ListenStateMachine::new(self.client.options().contents(), self.memory / 32);
        Ok(())
    }

    /// Reads the doubted documents of a point, and returns whether they are as the stream has implied.
    async fn is_true(&self, point: &ListenConsistentPoint) -> Result<bool> {
        for doubts in Vec::from_iter(point.doubts.keys()).chunks(DOUBTS_AT_ONCE) {
            let names = doubts.iter().map(|id| self.client.name(id)).collect();
            let (documents, _) = self.client.get(names, Some(point.time)).await?;
            let mut older = doubts
                .iter()
                .filter(|id| point.doubts[**id].is_some())
                .count();
            for document in documents {
                match point.doubts.get(id_of(&document.name)).copied().flatten() {
                    Some(updated) if document.update_time.map(micros) == Some(updated) => {
                        older -= 1
                    }
                    // It has lost its key, so the target no longer selects it.
                    None if self.client.options().contents().row(document).is_none() => {}
                    _ => return Ok(false),
                }
            }
            if older > 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the target of the next stream. For events, also returns the time before which a step is of no use.
    async fn target(&mut self) -> Result<(Target, Option<UnixMicros>)> {
        let mut query = FirestoreQuery::rows(self.client.options());
        let mut least = None;
        if let Some(ListenWindow {
            moved, unsearched, ..
        }) = self.window
        {
            let start = (moved - WINDOW) / SECOND;
            let now = self.client.now().await?;
            if let Some(since) = unsearched {
                self.window = Some(ListenWindow {
                    moved,
                    unsearched: None,
                    late: self.late_events(start, since, now).await?,
                });
            }
            query = FirestoreQuery::events_since(self.client.options(), start);
            least = Some(now);
        }
        let query_type = Some(query_target::QueryType::StructuredQuery(query.0));
        let target_type = Some(TargetType::Query(QueryTarget {
            parent: self.client.root(),
            query_type,
        }));
        let resume_type = self.listener.lock().connect().map(ResumeType::ResumeToken);
        Ok((
            Target {
                target_id: TARGET,
                target_type,
                resume_type,
                ..Target::default()
            },
            least,
        ))
    }

    /// Finds the events from before the second `start` that were written between `since` and `now`. Reads only the days
    /// whose count has changed, unless `since` is too long ago to count.
    async fn late_events(
        &self,
        start: i64,
        since: UnixMicros,
        now: UnixMicros,
    ) -> Result<Vec<(String, DocumentUpdate)>> {
        let client = &self.client;
        let mut late = Vec::new();
        for end in (0..LATE_DAYS).map(|day| start - day * DAY) {
            let day = FirestoreQuery::events_since(client.options(), end - DAY).filter(
                CREATED,
                Operator::LessThan,
                IntegerValue(end),
            );
            // A database has no past before its creation.
            if now - since < PAST
                && let Ok((then, count)) = tokio::try_join!(
                    client.count(day.clone(), Some(since)),
                    client.count(day.clone(), Some(now))
                )
                && then == count
            {
                continue;
            }
            let mut documents = client.query(day, Some(now)).await?;
            while let Some(document) = documents.next().await? {
                if document.update_time.map(micros) > Some(since) {
                    late.push((
                        id_of(&document.name).to_owned(),
                        DocumentUpdate::Put {
                            updated: now,
                            body: DocumentBody::Dropped,
                        },
                    ));
                    self.check_memory(late.len() * ENTRY_BYTES)?;
                }
            }
        }
        Ok(late)
    }

    fn check_memory(&self, bytes: usize) -> Result<()> {
        if bytes <= self.memory / 4 {
            return Ok(());
        }
        // A backlog of events is gone after a resync.
        let is_backlog = self
            .window
            .as_ref()
            .is_some_and(|window| *self.wanted.borrow() > window.moved + WINDOW);
        let what = format!(
            "the ids of {} documents take a quarter of `memory`; raise it",
            bytes / ENTRY_BYTES
        );
        let error = if is_backlog {
            Error::position_lost(what)
        } else {
            Error::config(what)
        };
        Err(error.during(format!("follow {}", self.client.options().place())))
    }

    fn append(&mut self, mut step: ConsistentChangeSet) {
        let reached = self.reached();
        if let Some(window) = &mut self.window {
            step.changes
                .retain(|(_, change)| change.updated() > reached);
            step.bytes += window.late.len() * ENTRY_BYTES;
            step.changes.append(&mut window.late);
            step.changes.sort_by(|(one, first), (other, second)| {
                (first.updated(), one).cmp(&(second.updated(), other))
            });
        }
        self.log.send_modify(|log| {
            log.span = Some((log.span.map_or(step.time, |(start, _)| start), step.time));
            log.failure = None;
            if let Some(reached) = reached.filter(|_| !step.changes.is_empty()) {
                log.bytes += step.bytes;
                log.steps.push_back(Arc::new((reached, step)));
                log.trim(|log, oldest| log.bytes - oldest.bytes > self.memory / 8);
            }
        });
    }
}
