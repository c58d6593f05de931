//! The journal compared with the bare disk, and its replay through the engine.
//!
//! **Append** is a capture as in `run`. A source that costs nothing fills the relay's batches. The appender makes
//! frames and writes them to the disk. The time ends when the source may forget the last change, because an fsync has
//! returned. In turns with the capture, and in the same folder, the bench writes the same number of bytes
//!
//! - as `dd bs=1M conv=fdatasync` does: one file, pieces of a MiB, one fsync at the end (the bar refers to this);
//! - as `dd bs=1M oflag=direct conv=fdatasync` does, past the page cache;
//! - in exactly the pieces, files and fsyncs of the capture, one after the other.
//!
//! The ratio is that of the medians: bytes of the journal's files a second by bytes of `dd` a second. Where frames
//! are compressed, bytes of keys and bodies count, because fewer bytes are written for them. The bar is 0.8.
//! **Replay** is a pipeline with the journal as its source and a sink that only counts. The bar is a million changes
//! of 256 bytes a second.
//!
//! `DRIFTLESS_BENCH_MIB` sets how much is captured each time (default 512), `DRIFTLESS_BENCH_DIR` the folder (default:
//! this package's `target`), and `DRIFTLESS_BENCH_ONLY` a word that a case's name must contain.
#![allow(clippy::unwrap_used, missing_docs)] // A failing bench panics.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use driftless_core::batch_pool::BatchPool;
use driftless_core::convert::RowConverter;
use driftless_core::damage_policy::RawDamagePolicy;
use driftless_core::error::Error;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, OwnerId, PartitionId, PipelineId,
    Position, SourceTable, StoredPipelineSettings,
};
use driftless_core::sink::CommitLimits;
use driftless_core::source::{BoxedFuture, ChangeStream, Source};
use driftless_core::timing_settings::TimingSettings;
use driftless_engine::clock::RealClock;
use driftless_engine::engine_status::EngineStatusHandle;
use driftless_engine::lane::lane_executor::ThreadLaneExecutor;
use driftless_engine::pipeline::{EnginePipeline, EngineSettings};
use driftless_engine::replication_mode::ReplicationMode;
use driftless_engine::write_admission::Overrides;
use driftless_journal::pitr::{EmptyStore, ReplaySource, ReplaySpan, ReplaySpeed};
use driftless_journal::relay::{AckPolicy, JournalRelay, RelaySettings};
use driftless_journal::{
    EvictionPolicy, JournalDisk, JournalDiskFile, JournalEncryptionKey, JournalKeyring,
    JournalOptions, JournalRetention, KEY, LocalJournalDisk,
};
use driftless_testkit::bench::Measurement;
use driftless_testkit::memory;
use driftless_testkit::memory::bench::{BenchSink, SinkMode};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ROUNDS: usize = 7;
const KEY_BYTES: usize = 40;
/// The number of changes in one source transaction.
const TRANSACTION: usize = 100;
/// The relay's half of `memory: 256MiB`.
const MEMORY: usize = 128 << 20;
const MIB: usize = 1 << 20;

fn main() {
    let mib = std::env::var("DRIFTLESS_BENCH_MIB")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(512);
    let only = std::env::var("DRIFTLESS_BENCH_ONLY").unwrap_or_default();
    let dir = std::env::var_os("DRIFTLESS_BENCH_DIR").map_or(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("target"),
        PathBuf::from,
    );
    let place = tempfile::tempdir_in(dir).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    for size in [256, 2048] {
        for (text, noise) in [
            ("bodies that do not pack", true),
            ("bodies that pack", false),
        ] {
            let supply = CheapSource::new(mib * MIB, size, noise);
            for (how, key) in [("", false), (", encrypted", true)] {
                let case = format!("{size} B, {text}{how}");
                if !case.contains(&only) {
                    continue;
                }
                beside(place.path(), &case, &supply, key, &runtime);
                if size == 256 {
                    replay(place.path(), &case, &supply, &runtime);
                }
                std::fs::remove_dir_all(place.path().join("journal")).unwrap();
            }
        }
    }
}

fn key() -> JournalKeyring {
    JournalKeyring::new(JournalEncryptionKey::new(&[7; KEY]))
}

/// A source that costs little more than a copy: it takes bodies from a table, in batches from the pool.
#[derive(Clone)]
struct CheapSource {
    /// Bodies, one after the other.
    bodies: Arc<Vec<u8>>,
    body: usize,
    total: usize,
    /// The position up to which everything is durable.
    released: Arc<watch::Sender<Position>>,
}

impl CheapSource {
    /// This many bytes in changes of `size` bytes each, keys included.
    fn new(bytes: usize, size: usize, noise: bool) -> Self {
        let body = size - KEY_BYTES;
        let mut state = 4711u64;
        let mut random = move || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 32) as u32
        };
        // Enough bodies that a compressor's window never contains one twice.
        let mut bodies = Vec::with_capacity(32 * MIB);
        while bodies.len() + body <= 32 * MIB {
            let end = bodies.len() + body;
            if noise {
                bodies.extend((0..body.div_ceil(4)).flat_map(|_| random().to_le_bytes()));
            } else {
                while bodies.len() < end {
                    let a = random();
                    let b = random();
                    let c = random();
                    let net = b % 256;
                    let host = c % 256;
                    let seconds = a % 60;
                    bodies.extend_from_slice(format!(
                        "{{\"kind\":\"node\",\"version\":\"v2\",\"metadata\":{{\"name\":\"{a:08x}-{b:08x}\",\"expires\":\"2026-01-01T00:00:{seconds:02}Z\"}},\"spec\":{{\"addr\":\"10.0.{net}.{host}:3022\",\"hostname\":\"host-{c}\",\"labels\":{{\"env\":\"prod\"}}}}}}"
                    ).as_bytes());
                }
            }
            bodies.truncate(end);
        }
        let total = bytes / size / TRANSACTION * TRANSACTION;
        Self {
            bodies: Arc::new(bodies),
            body,
            total,
            released: Arc::new(watch::Sender::new(Position::Start)),
        }
    }

    fn partition() -> PartitionId {
        PartitionId::new("pg/7/1/bench")
    }

    fn checkpoint(position: Position) -> Checkpoint {
        [(Self::partition(), position)].into_iter().collect()
    }

    fn end(&self) -> Position {
        place(self.total)
    }

    fn raw_bytes(&self) -> f64 {
        (self.total * (self.body + KEY_BYTES)) as f64
    }
}

fn place(n: usize) -> Position {
    if n == 0 {
        Position::Start
    } else {
        Position::at(format!("{:08X}/{:08X}", n >> 24, (n & 0xff_ffff) << 8))
    }
}

impl Source for CheapSource {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async { Ok(Self::checkpoint(self.end())) })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async { Ok(Self::checkpoint(Position::Start)) })
    }

    fn tail<'a>(
        &'a self,
        _: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        let key = *b"/nodes/default/0000000000000000000000000";
        let tail = SupplyTail {
            supply: self.clone(),
            pool: pool.clone(),
            given: 0,
            key,
            table: Arc::default(),
        };
        Box::pin(async { Ok(Box::new(tail) as Box<dyn ChangeStream>) })
    }
}

struct SupplyTail {
    supply: CheapSource,
    pool: BatchPool,
    given: usize,
    /// The key of the next change.
    key: [u8; KEY_BYTES],
    table: Arc<SourceTable>,
}

/// Adds one to the decimal number at the end of a key.
fn count_up(key: &mut [u8]) {
    for digit in key.iter_mut().rev() {
        if *digit != b'9' {
            *digit += 1;
            return;
        }
        *digit = b'0';
    }
}

impl SupplyTail {
    fn fill(&mut self, batch: &mut ChangeBatch) {
        let CheapSource {
            bodies,
            body,
            total,
            ..
        } = &self.supply;
        batch.begin(
            &CheapSource::partition(),
            place(self.given),
            ChangePositionScheme::Ordinal,
        );
        let table = batch.table(&self.table);
        while batch.bytes() < self.pool.batch_bytes() && self.given < *total {
            for n in self.given..self.given + TRANSACTION {
                let at = n * body % (bodies.len() - body);
                batch.push(
                    ChangeOp::Put,
                    false,
                    table,
                    &self.key,
                    &bodies[at..at + body],
                    1_700_000_000_000_000,
                );
                count_up(&mut self.key);
            }
            self.given += TRANSACTION;
            batch.resume_at(place(self.given));
        }
    }
}

impl ChangeStream for SupplyTail {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async move {
            if self.given >= self.supply.total {
                std::future::pending::<()>().await;
            }
            let mut batch = self.pool.take().await;
            self.fill(&mut batch);
            Ok(batch)
        })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        self.supply
            .released
            .send_replace(upto.get(&CheapSource::partition()).clone());
        Box::pin(async { Ok(()) })
    }
}

/// What a capture requested from the disk, in order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DiskRequest {
    File,
    Write(u64, usize),
    Sync,
    SyncNames,
}

/// A folder that records the requests.
struct RecordingDisk {
    folder: LocalJournalDisk,
    asked: Arc<Mutex<Vec<DiskRequest>>>,
}

struct NotedFile {
    file: Box<dyn JournalDiskFile>,
    /// `None` for the mark and the readers' positions, which do not count.
    asked: Option<Arc<Mutex<Vec<DiskRequest>>>>,
}

impl RecordingDisk {
    fn note(&self, name: &str, asked: DiskRequest) -> Option<Arc<Mutex<Vec<DiskRequest>>>> {
        let counts = name.contains(".segment");
        counts.then(|| {
            self.asked.lock().unwrap().push(asked);
            Arc::clone(&self.asked)
        })
    }
}

impl JournalDisk for RecordingDisk {
    fn names(&self) -> io::Result<Vec<String>> {
        self.folder.names()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn JournalDiskFile>> {
        let asked = self.note(name, DiskRequest::File);
        Ok(Box::new(NotedFile {
            file: self.folder.create(name)?,
            asked,
        }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn JournalDiskFile>> {
        self.folder.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.note(from, DiskRequest::SyncNames);
        self.folder.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.folder.remove(name)
    }

    fn sync_names(&self) -> io::Result<()> {
        self.folder.sync_names()
    }
}

impl NotedFile {
    fn note(&self, asked: DiskRequest) {
        if let Some(all) = &self.asked {
            all.lock().unwrap().push(asked);
        }
    }
}

impl JournalDiskFile for NotedFile {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        self.file.read(at, into)
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.note(DiskRequest::Write(at, bytes.len()));
        self.file.write(at, bytes)
    }

    fn cut(&mut self, length: u64) -> io::Result<()> {
        self.file.cut(length)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.note(DiskRequest::Sync);
        self.file.sync()
    }
}

/// Captures a whole supply. Returns the time until everything was durable, and the requests to the disk.
async fn capture(
    folder: &Path,
    supply: &CheapSource,
    encrypted: bool,
) -> (Duration, Vec<DiskRequest>) {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let path = folder.to_owned();
    let notes = Arc::clone(&asked);
    let keys = if encrypted {
        key()
    } else {
        JournalKeyring::default()
    };
    let own = keys.clone();
    supply.released.send_replace(Position::Start);
    let mut released = supply.released.subscribe();
    let relay = JournalRelay::new(
        Arc::new(supply.clone()),
        RelaySettings {
            isolates_tables: false,
            observations: None,
            other_captures: None,
            name: "bench".into(),
            names: Vec::new(),
            ack: AckPolicy::Journal,
            memory: MEMORY,
            periods: TimingSettings::default().periods,
            disk: Box::new(move || {
                let noted = RecordingDisk {
                    folder: LocalJournalDisk::own(&path)?,
                    asked: Arc::clone(&notes),
                };
                Ok(Arc::new(noted) as Arc<dyn JournalDisk>)
            }),
            options: Box::new(move || JournalOptions {
                keys: own.clone(),
                waiting_bytes: MEMORY / 4,
                ..JournalOptions::new("bench")
            }),
            keys,
            retention: JournalRetention {
                bytes: 1 << 40,
                age: i64::MAX,
                outrun: EvictionPolicy::Nothing,
            },
            snapshots: None,
            now: || 1_700_000_000_000_000,
        },
    );
    let began = Instant::now();
    tokio::select! {
        ended = relay.capture() => panic!("{:?}", ended.map_err(|error: Error| error.to_string())),
        all = released.wait_for(|upto| *upto == supply.end()) => drop(all.unwrap()),
    }
    let took = began.elapsed();
    relay.stop().await.unwrap();
    drop(relay);
    let asked = std::mem::take(&mut *asked.lock().unwrap());
    (took, asked)
}

/// Runs the capture and plain writes in turns.
fn beside(
    place: &Path,
    case: &str,
    supply: &CheapSource,
    encrypted: bool,
    runtime: &tokio::runtime::Runtime,
) {
    let mut ours = vec![];
    let mut changes = vec![];
    let mut dd = vec![];
    let mut direct = vec![];
    let mut pattern = vec![];
    let mut syncs = 0;
    let folder = place.join("journal");
    for _ in 0..ROUNDS {
        if folder.exists() {
            std::fs::remove_dir_all(&folder).unwrap();
        }
        let (took, asked) = runtime.block_on(capture(&folder, supply, encrypted));
        let written = bytes_in(&folder);
        syncs = asked
            .iter()
            .filter(|asked| **asked == DiskRequest::Sync)
            .count();
        let rate = |took: Duration| written as f64 / took.as_secs_f64() / 1e6;
        ours.push(rate(took));
        changes.push(supply.raw_bytes() / took.as_secs_f64() / 1e6);

        let plain = write_plain(&place.join("plain"), written, false).unwrap();
        dd.push(rate(plain));
        // The journal compresses, so `dd` is charged for the larger of the bytes that went in and that came out.
        let charged = plain.mul_f64((supply.raw_bytes() / written as f64).max(1.0));
        for (program, took) in [("driftless", took), ("dd", charged)] {
            Measurement::of_peers(
                "journal",
                case,
                supply.total as u64,
                program,
                took.as_secs_f64(),
            )
            .record();
        }

        direct.extend(write_plain(&place.join("plain"), written, true).map(rate));
        pattern.push(rate(write_as_asked(&place.join("pattern"), &asked)));
    }
    let ours = median(ours);
    let changes = median(changes);
    let dd = median(dd);
    let pattern = median(pattern);
    let direct = if direct.is_empty() {
        "not possible".into()
    } else {
        format!("{:.0} MB/s", median(direct))
    };
    println!(
        "journal append, {case}: {ours:.0} MB/s on the disk with {syncs} fsyncs, {changes:.0} MB/s of \
         changes; dd bs=1M conv=fdatasync {dd:.0} MB/s, with oflag=direct {direct}, the same writes and fsyncs alone \
         {pattern:.0} MB/s"
    );
}

fn bytes_in(folder: &Path) -> u64 {
    std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().len())
        .sum()
}

/// Bytes that no disk can compress, aligned so that the kernel can pass them to the disk directly.
struct IncompressibleBytes {
    bytes: Vec<u8>,
    begin: usize,
}

impl IncompressibleBytes {
    fn new(length: usize) -> Self {
        let bytes: Vec<u8> = (0..(length / 4 + 2048) as u32)
            .flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes())
            .collect();
        let begin = bytes.as_ptr().align_offset(4096);
        Self { bytes, begin }
    }

    fn get(&self, length: usize) -> &[u8] {
        &self.bytes[self.begin..self.begin + length]
    }
}

/// Writes this many bytes as `dd` would. `None` if files here cannot be written past the page cache.
fn write_plain(path: &Path, bytes: u64, direct: bool) -> Option<Duration> {
    let filling = IncompressibleBytes::new(MIB);
    let mut options = OpenOptions::new();
    options.create(true).truncate(true).write(true);
    if direct {
        options.custom_flags(rustix::fs::OFlags::DIRECT.bits().cast_signed());
    }
    let file = options.open(path).ok()?;
    let began = Instant::now();
    for piece in 0..bytes / MIB as u64 {
        file.write_all_at(filling.get(MIB), piece * MIB as u64)
            .unwrap();
    }
    file.sync_data().unwrap();
    let took = began
        .elapsed()
        .mul_f64(bytes as f64 / (bytes / MIB as u64 * MIB as u64) as f64);
    std::fs::remove_file(path).unwrap();
    Some(took)
}

/// Repeats the requests of a capture, one after the other.
fn write_as_asked(folder: &Path, asked: &[DiskRequest]) -> Duration {
    let most = asked
        .iter()
        .map(|asked| {
            if let DiskRequest::Write(_, length) = asked {
                *length
            } else {
                0
            }
        })
        .max()
        .unwrap();
    let filling = IncompressibleBytes::new(most);
    std::fs::create_dir(folder).unwrap();
    let names = File::open(folder).unwrap();
    let began = Instant::now();
    let mut count = 0;
    let mut file = None;
    for asked in asked {
        match asked {
            DiskRequest::File => {
                count += 1;
                file = Some(File::create(folder.join(count.to_string())).unwrap());
            }
            DiskRequest::Write(at, length) => file
                .as_ref()
                .unwrap()
                .write_all_at(filling.get(*length), *at)
                .unwrap(),
            DiskRequest::Sync => file.as_ref().unwrap().sync_data().unwrap(),
            DiskRequest::SyncNames => names.sync_all().unwrap(),
        }
    }
    let took = began.elapsed();
    std::fs::remove_dir_all(folder).unwrap();
    took
}

/// Replays everything that was captured through the engine, into a sink that counts.
fn replay(place: &Path, case: &str, supply: &CheapSource, runtime: &tokio::runtime::Runtime) {
    let disk: Arc<dyn JournalDisk> = Arc::new(LocalJournalDisk::at(&place.join("journal")));
    let rates = (0..ROUNDS).map(|_| {
        let span = ReplaySpan {
            disk: Arc::clone(&disk),
            keys: key(),
            through: u64::MAX,
            begin: CheapSource::checkpoint(Position::Start),
            frame: 1,
            whole: CheapSource::checkpoint(Position::Start),
            end: CheapSource::checkpoint(supply.end()),
        };
        let took = runtime.block_on(engine(span, supply.total as u64));
        supply.total as f64 / took.as_secs_f64() / 1e6
    });
    let rate = median(rates.collect());
    println!(
        "journal replay, {case}: {rate:.2} M changes/s through the engine into the memory sink"
    );
}

async fn engine(span: ReplaySpan, total: u64) -> Duration {
    let past = ReplaySource::new(span, ReplaySpeed::Max);
    let sink = BenchSink::new(
        SinkMode::Count,
        CommitLimits {
            changes: 10_000,
            bytes: 8 << 20,
            stage: true,
            in_flight: 1,
        },
    );
    let stop = CancellationToken::new();
    let converter: Arc<dyn RowConverter> = Arc::from(memory::converter());
    let pipeline = EnginePipeline {
        append_only: None,
        settings: EngineSettings {
            id: PipelineId::new("bench"),
            owner: OwnerId("bench".into()),
            scope: StoredPipelineSettings {
                layout: "memory".into(),
                extent: String::new(),
                lanes: 1,
                history: None,
            },
            memory: 256 * MIB,
            parallel: 1,
            mode: ReplicationMode::Mirror,
            brake: None,
            complete: None,
            isolates_tables: false,
            seldom_stored: None,
            permissions: Overrides {
                force: true,
                ..Overrides::default()
            },
            timing: TimingSettings::default(),
        },
        source: Arc::clone(&past) as Arc<dyn Source>,
        source_store: Arc::new(EmptyStore),
        source_identity: None,
        sink: Arc::new(sink.clone()),
        sink_store: Arc::new(EmptyStore),
        damage_policy: Arc::new(RawDamagePolicy(Arc::clone(&converter))),
        converter,
        guard: None,
        demotion: None,
        control: None,
        replaced: None,
        clock: Arc::new(RealClock::default()),
        host: Arc::new(ThreadLaneExecutor::new(tokio::runtime::Handle::current())),
        status: EngineStatusHandle::new("bench"),
        stop: stop.clone(),
    };
    let (_ask, mut repairs) = tokio::sync::mpsc::channel(1);
    let began = Instant::now();

    let watch = async {
        past.done().await;
        let took = began.elapsed();
        stop.cancel();
        took
    };
    let (result, took) = tokio::join!(pipeline.run(&mut repairs), watch);
    result.unwrap();
    assert_eq!(
        sink.taken(),
        total,
        "each key occurs once, so nothing is coalesced"
    );
    took
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}
