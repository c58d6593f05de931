//! Which times a journal proves, to the microsecond. `tests/it/recovery` and `tests/it/backup` ask the commands.

use driftless_core::model::{ChangeBatch, ChangeOp, ChangePositionScheme, PartitionId, Position};
use driftless_core::yaml::ProcessEnvironment;
use driftless_journal::{JournalOptions, JournalWriter, LocalJournalDisk};
use driftless_lifecycle::TimelineId;
use tempfile::TempDir;

use super::*;

/// A source that tells commit times, and one that does not.
const SQLITE: &str = "{ type: sqlite, path: /unused }";
const ETCD: &str = "{ type: etcd, peers: ['http://127.0.0.1:1'], prefix: /teleport/ }";

const SECOND: UnixMicros = 1_000_000;

/// Returns a time in 2023. Each journal was created at second 0.
fn second(n: i64) -> UnixMicros {
    (1_700_000_000 + n) * SECOND
}

fn timestamp(at: UnixMicros) -> Timestamp {
    Timestamp::from_microsecond(at).unwrap()
}

fn pause(from: i64, until: i64) -> CapturePause {
    CapturePause {
        from: second(from),
        until: second(until),
    }
}

/// The journal of a process that has stopped.
struct History {
    config: Config,
    reader: AnyPipeline,
    log: ReadOnlyJournal,
    _folder: TempDir,
}

impl History {
    /// Each transaction is given by the times of its changes.
    fn new(source: &str, transactions: &[&[UnixMicros]], observed: ObservedPeriods) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let yaml = format!(
            "name: test\nstate_dir: {}/state\nsrc: {source}\ndst: {{ type: sqlite, path: /replica }}",
            folder.path().display()
        );
        let config = crate::config::parse("test", &yaml, &ProcessEnvironment).unwrap();
        let reader = config.pipelines[0].to_any();

        let local = StateDir::new(&config.state_dir, &reader.reader);
        local.make().unwrap();
        local.note_progress(|progress| {
            let mut saved = serde_json::json!(progress);
            saved["observed"] = serde_json::json!([(TimelineId::INITIAL, observed)]);
            *progress = serde_json::from_value(saved).unwrap();
        });

        let disk = LocalJournalDisk::own(&local.journal(TimelineId::INITIAL)).unwrap();
        let (writer, _) = JournalWriter::open(Arc::new(disk), JournalOptions::new("test")).unwrap();
        writer.append(&batch(transactions), second(0)).unwrap();
        writer.close().unwrap();

        let log = ReadOnlyJournal::of(&config, &reader).unwrap();
        Self {
            config,
            reader,
            log,
            _folder: folder,
        }
    }

    /// Returns why the journal does not prove the time `at`, or nothing.
    async fn refusal(&self, at: UnixMicros, origin: RecoveryTimeOrigin) -> String {
        let proof = require_proof(&self.config, &self.reader, &self.log, timestamp(at), origin);
        proof
            .await
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    }

    async fn assert_proven(&self, at: UnixMicros) {
        assert_eq!(self.refusal(at, RecoveryTimeOrigin::Named).await, "");
        assert_eq!(self.last_proven(at).await, at);
    }

    /// Fails unless the refusal has the `text`, and names the time that is proven `instead`.
    async fn assert_refused(&self, at: UnixMicros, text: &str, instead: UnixMicros) {
        let refusal = self.refusal(at, RecoveryTimeOrigin::Named).await;
        let named = refusal
            .split([' ', ','])
            .any(|word| word.parse().ok() == Some(timestamp(instead)));
        assert!(refusal.contains(text) && named, "{refusal:?}");

        assert_eq!(self.last_proven(at).await, instead);
        self.assert_proven(instead).await;
    }

    async fn last_proven(&self, at: UnixMicros) -> UnixMicros {
        let time = last_proven_time(&self.config, &self.reader, at).await;
        time.unwrap().unwrap().as_microsecond()
    }

    fn pause_from(&self, at: UnixMicros) -> Option<UnixMicros> {
        pause_at(&self.config, &self.reader, &self.log, at).map(|pause| pause.from)
    }
}

fn batch(transactions: &[&[UnixMicros]]) -> ChangeBatch {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("test"),
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::default());

    for (number, times) in transactions.iter().enumerate() {
        for at in *times {
            batch.push(ChangeOp::Delete, false, table, b"/key", b"", *at);
        }
        batch.resume_at(Position::at(number.to_be_bytes()));
    }
    batch
}

fn complete(until: i64) -> ObservedPeriods {
    ObservedPeriods {
        complete: Some(second(until)),
        ..ObservedPeriods::default()
    }
}

#[tokio::test]
async fn a_journal_proves_times_up_to_its_last_change_or_its_last_observation() {
    for (observed, end) in [(5, 20), (30, 30)] {
        let history = History::new(SQLITE, &[&[second(10)], &[second(20)]], complete(observed));
        history.assert_proven(second(15)).await;
        history
            .assert_refused(second(end) + 1, "ends before", second(end))
            .await;
    }
}

#[tokio::test]
async fn no_time_within_a_backlog_is_proven() {
    let backlog = [second(20), second(40)];
    let history = History::new(SQLITE, &[&[second(10)], &backlog], complete(50));

    history
        .assert_refused(second(30), "keeps no earlier values", second(20) - 1)
        .await;
    history.assert_proven(second(40)).await;

    // So long a transaction may take to commit.
    history.assert_proven(second(20) + 100_000).await;
    assert!(
        before_backlog(&history.log, second(20) + 100_001)
            .await
            .is_some()
    );
}

#[tokio::test]
async fn a_pause_hides_the_times_before_a_change_that_was_read_in_it() {
    let observed = ObservedPeriods {
        pauses: vec![pause(20, 40), pause(60, 80)],
        ..complete(90)
    };
    let history = History::new(ETCD, &[&[second(10)], &[second(39)]], observed);

    history
        .assert_refused(second(30), "was not followed between", second(20))
        .await;
    history.assert_proven(second(39)).await;
    history.assert_proven(second(70)).await;
    assert_eq!(
        history
            .refusal(second(30), RecoveryTimeOrigin::BeforeDamage)
            .await,
        ""
    );
}

#[test]
fn a_pause_that_has_not_ended_counts_from_its_start_or_from_the_last_observation() {
    let begun = History::new(
        ETCD,
        &[&[second(10)]],
        ObservedPeriods {
            paused_since: Some(second(20)),
            ..complete(15)
        },
    );
    assert_eq!(begun.pause_from(second(19)), None);
    assert_eq!(begun.pause_from(second(20)), None);
    assert_eq!(begun.pause_from(second(20) + 1), Some(second(20)));

    let silent = History::new(ETCD, &[&[second(10)]], complete(20));
    let late = second(20) + usual_delay(&silent.config);
    assert_eq!(silent.pause_from(late - 1), None);
    assert_eq!(silent.pause_from(late), None);
    assert_eq!(silent.pause_from(late + 1), Some(second(20)));

    let with_commit_times = History::new(SQLITE, &[&[second(10)]], complete(20));
    assert_eq!(with_commit_times.pause_from(late + 1), None);
}

#[test]
fn a_change_without_a_commit_time_may_be_as_old_as_its_pause() {
    let earliest = |source, at| {
        let observed = ObservedPeriods {
            pauses: vec![pause(20, 40)],
            ..complete(90)
        };
        let History { config, reader, .. } = &History::new(source, &[&[second(10)]], observed);
        (
            earliest_commit(config, reader, None, second(at)),
            usual_delay(config),
        )
    };

    let (read_in_time, delay) = earliest(ETCD, 50);
    assert_eq!(read_in_time, second(50) - delay);
    assert_eq!(earliest(ETCD, 30).0, second(20) - delay);
    assert_eq!(earliest(SQLITE, 50).0, second(50));
}
