//! Ways in which readers of DynamoDB Streams have lost records. Most tests name the project and the issue that reported
//! it. The tests read the simulator's stream through the real SDK, as the engine does. The virtual clock moves only
//! when a test advances it.

use std::collections::BTreeMap;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::ErrorKind;
use driftless_core::model::{ChangeOp, Checkpoint, PartitionId, Position};
use driftless_core::source::{ChangeStream, Source as _};
use driftless_core::yaml::SecretString;
use driftless_dynamodb::{DynamoOptions, DynamoPipelineSide, DynamoSource, DynamoTableClient};
use driftless_testkit::simulated_dynamodb::{OtherReader, SimulatedDynamo, TABLE};
use driftless_testkit::test_size::{figure, full};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

const HOUR: u64 = 3600;

fn options(source: &SimulatedDynamo) -> DynamoOptions {
    DynamoOptions {
        region: Some("us-east-1".into()),
        endpoint: Some(source.service.url()),
        keys: Some((SecretString::new("test"), SecretString::new("planted-9"))),
        stream_settle: Duration::from_millis(30),
        reader_pause: Duration::from_millis(1),
        ..DynamoOptions::new("test", DynamoPipelineSide::Source, TABLE)
    }
}

/// A simulator with a stopped clock, and with no rate limits unless a test sets them.
pub fn simulator(more: Value) -> SimulatedDynamo {
    let mut all = json!({"get_records_per_second": 0, "describe_stream_per_second": 0, "rotate_every_seconds": 0});
    all.as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    SimulatedDynamo::start(&all, 0)
}

/// A stream reader that acts as a destination with one lane: it keeps the received values and a checkpoint.
pub struct TestStreamReader {
    source: DynamoSource,
    tail: Box<dyn ChangeStream>,
    ledger: Checkpoint,
    /// The values of each key, in order of arrival. `None` is a delete.
    got: BTreeMap<String, Vec<Option<String>>>,
    /// The partition of each batch with changes or an end, in order. `true` marks an end.
    order: Vec<(PartitionId, bool)>,
}

impl TestStreamReader {
    /// Starts at a new snapshot position. The clock moves on, so that later records are known to be later.
    pub async fn begin(from: &SimulatedDynamo) -> Self {
        let reading = Self::begin_as(&options(from)).await;
        from.service.advance(2);
        reading
    }

    async fn begin_as(options: &DynamoOptions) -> Self {
        let source = DynamoSource::new(&DynamoTableClient::new(options));
        let snapshot_position = source.snapshot_position().await.unwrap();
        Self::open(source, snapshot_position).await.unwrap()
    }

    async fn open(
        source: DynamoSource,
        ledger: Checkpoint,
    ) -> Result<Self, driftless_core::error::Error> {
        let pool = BatchPool::for_memory(64 << 20);
        // While the clock stands still, a reader that misses records would wait for them forever.
        let tail = tokio::time::timeout(PATIENCE, source.tail(&ledger, &pool))
            .await
            .expect("the stream opens in time")?;
        Ok(Self {
            source,
            tail,
            ledger,
            got: BTreeMap::new(),
            order: Vec::new(),
        })
    }

    /// Simulates a kill, and starts again at the checkpoint.
    async fn again(mut self, from: &SimulatedDynamo) -> Result<Self, driftless_core::error::Error> {
        let got = std::mem::take(&mut self.got);
        let next = Self::open(
            DynamoSource::new(&DynamoTableClient::new(&options(from))),
            self.stop(),
        )
        .await?;
        Ok(Self { got, ..next })
    }

    /// Simulates a kill, and returns the checkpoint.
    fn stop(self) -> Checkpoint {
        self.ledger
    }

    async fn step(&mut self) -> Result<(), driftless_core::error::Error> {
        let batch = tokio::time::timeout(PATIENCE, self.tail.next())
            .await
            .expect("a batch arrives in time")?;
        for row in batch.rows() {
            let value = (row.op == ChangeOp::Put).then(|| {
                let item = driftless_dynamodb::teleport_item::to_item(row.body).unwrap();
                String::from_utf8(item.value).unwrap()
            });
            self.got
                .entry(String::from_utf8(row.key.to_vec()).unwrap())
                .or_default()
                .push(value);
        }
        let end = *batch.upto() == Position::End;
        if end || !batch.is_empty() {
            self.order.push((batch.partition.clone(), end));
        }
        self.ledger.advance(&batch.partition, batch.upto());
        Ok(())
    }

    /// Reads until the key has this value.
    pub async fn until(&mut self, key: &str, value: &str) {
        while self.got.get(key).and_then(|all| all.last()) != Some(&Some(value.to_owned())) {
            self.step().await.unwrap();
        }
    }

    /// Reads until this many shards have ended.
    async fn ends(&mut self, count: usize) {
        while self.order.iter().filter(|(_, end)| *end).count() < count {
            self.step().await.unwrap();
        }
    }

    /// Reads until an error. Returns its fault and its message.
    async fn fails(&mut self) -> (ErrorKind, String) {
        loop {
            if let Err(error) = self.step().await {
                return (error.kind(), error.to_string());
            }
        }
    }

    /// Requests the head from the running reader, and reads the tail until the head is known.
    async fn head(&mut self) -> Checkpoint {
        let source = DynamoSource::new(&DynamoTableClient::new(&DynamoOptions::new(
            "none",
            DynamoPipelineSide::Source,
            TABLE,
        )));
        let source = std::mem::replace(&mut self.source, source);
        let head = {
            let mut asked = source.head();
            loop {
                tokio::select! {
                    head = &mut asked => break head.unwrap(),
                    stepped = self.step() => stepped.unwrap(),
                }
            }
        };
        self.source = source;
        head
    }

    fn values(&self, key: &str) -> Vec<&str> {
        self.got[key]
            .iter()
            .map(|value| value.as_deref().unwrap_or("-"))
            .collect()
    }
}

/// Fails unless reading from this checkpoint is a gap. Returns the error message.
async fn lost(source: &SimulatedDynamo, ledger: Checkpoint) -> String {
    let again = TestStreamReader::open(
        DynamoSource::new(&DynamoTableClient::new(&options(source))),
        ledger,
    )
    .await;
    let error = again.map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    error.to_string()
}

fn calls(source: &SimulatedDynamo, call: &str) -> u64 {
    source.world()["calls"][call]["all"].as_u64().unwrap_or(0)
}

fn end_shards(source: &SimulatedDynamo, how: &str) {
    source.service.simulate(how, &json!({"table": TABLE}));
}

fn script(source: &SimulatedDynamo, rules: Value) {
    source
        .service
        .simulate("script", &json!({ "rules": rules }));
}

#[tokio::test(flavor = "multi_thread")]
async fn redpanda_4687_a_late_child_shard_is_read_from_its_first_record() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    // All of this is written before the reader knows the child shard.
    source.put("/a", b"1", None);
    end_shards(&source, "rotate");
    for n in 2..=9u8 {
        source.put("/a", n.to_string().as_bytes(), None);
    }
    end_shards(&source, "rotate");
    source.put("/a", b"last", None);
    reading.until("/a", "last").await;
    assert_eq!(
        reading.values("/a"),
        ["1", "2", "3", "4", "5", "6", "7", "8", "9", "last"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn data_prepper_3614_children_of_an_ended_shard_are_found_after_a_restart() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    end_shards(&source, "split");
    reading.ends(1).await;
    // Killed right after the parent's end. The checkpoint already contains the children.
    let known = reading
        .ledger
        .iter()
        .filter(|(_, at)| **at != Position::End)
        .count();
    assert_eq!(known, 2, "{}", reading.ledger);
    for n in 0..20 {
        source.put(&format!("/{n}"), b"2", None);
    }
    let mut reading = reading.again(&source).await.unwrap();
    for n in 0..20 {
        reading.until(&format!("/{n}"), "2").await;
    }
    assert_eq!(reading.values("/a"), ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn flink_151_a_child_shard_starts_after_the_end_of_its_parent() {
    let source = simulator(json!({"shards": 3}));
    let mut reading = TestStreamReader::begin(&source).await;
    for round in 0..6 {
        for n in 0..30 {
            source.put(&format!("/{n}"), format!("{round}").as_bytes(), None);
        }
        end_shards(&source, if round % 2 == 0 { "split" } else { "rotate" });
    }
    for n in 0..30 {
        source.put(&format!("/{n}"), b"last", None);
    }
    for n in 0..30 {
        reading.until(&format!("/{n}"), "last").await;
        assert_eq!(
            reading.values(&format!("/{n}")),
            ["0", "1", "2", "3", "4", "5", "last"]
        );
    }
    let world = source.world();
    let shards = world["streams"][0]["shards"].as_array().unwrap();
    let parent: BTreeMap<&str, &str> = shards
        .iter()
        .filter_map(|shard| Some((shard["id"].as_str()?, shard["parent"].as_str()?)))
        .collect();
    for (at, (partition, _)) in reading.order.iter().enumerate() {
        let shard = partition.as_str().rsplit('/').next().unwrap();
        let Some(parent) = parent.get(shard) else {
            continue;
        };
        let ended = reading.order[..at]
            .iter()
            .any(|(other, end)| *end && other.as_str().ends_with(parent));
        assert!(ended, "{shard} began before {parent} ended");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redpanda_4545_an_expired_iterator_resumes_after_the_last_record() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    reading.until("/a", "1").await;
    // This record is written while the iterator waits in front of it. Then the iterator expires.
    source.put("/a", b"2", None);
    source.service.advance(16 * 60);
    source.put("/a", b"3", None);
    reading.until("/a", "3").await;
    assert_eq!(reading.values("/a"), ["1", "2", "3"]);
    script(
        &source,
        json!([{"operation": "GetRecords", "times": 5, "fault": "expired_iterator"}]),
    );
    source.put("/a", b"4", None);
    reading.until("/a", "4").await;
    assert_eq!(
        reading.values("/a"),
        ["1", "2", "3", "4"],
        "each record is returned once"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn data_prepper_6260_an_empty_page_is_not_the_end_of_a_shard() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    script(
        &source,
        json!([{"operation": "GetRecords", "times": 6, "fault": "empty_page"}]),
    );
    source.put("/a", b"1", None);
    end_shards(&source, "rotate");
    source.put("/a", b"2", None);
    reading.until("/a", "2").await;
    assert_eq!(reading.values("/a"), ["1", "2"]);
}

/// Whether the head includes a record that was written before it was requested, after a quiet stretch of `pages` pages.
pub async fn head_is_behind_empty_pages(pages: u64) -> bool {
    let source = simulator(json!({"page_seconds": 3 * HOUR / pages}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    reading.until("/a", "1").await;
    let ledger = reading.stop();
    source.service.advance(3 * HOUR);
    source.put("/a", b"2", None);
    let mut reading = TestStreamReader::open(
        DynamoSource::new(&DynamoTableClient::new(&options(&source))),
        ledger,
    )
    .await
    .unwrap();
    let head = reading.head().await;
    // The head is decided. To judge it, the test needs the record's position, and not the remaining empty pages.
    source
        .service
        .simulate("options", &json!({"page_seconds": 0}));
    reading.until("/a", "2").await;
    head.covers(&reading.ledger)
}

/// After a longer run, the head is a guess, and says so: see `tests/it/backends/dynamodb/quiet_stream.rs`.
#[tokio::test(flavor = "multi_thread")]
async fn data_prepper_6260_a_run_of_few_empty_pages_is_not_the_head() {
    assert!(
        head_is_behind_empty_pages(12).await,
        "the head must include the record behind the empty pages"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn kinesumer_26_the_last_page_of_a_closed_shard_is_delivered() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    reading.head().await;
    // A single page has all records of the shard and its end.
    for n in 0..50 {
        source.put(&format!("/{n}"), b"1", None);
    }
    end_shards(&source, "rotate");
    reading.ends(1).await;
    assert_eq!(reading.got.len(), 50);
}

#[tokio::test(flavor = "multi_thread")]
async fn camel_24861_every_page_of_a_listing_is_read() {
    let source = simulator(json!({}));
    // A page has a hundred shards. Only all pages together show which shard has no child.
    (0..250).for_each(|_| end_shards(&source, "rotate"));
    let mut reading = TestStreamReader::begin(&source).await;
    let begun: Vec<_> = reading
        .ledger
        .iter()
        .map(|(shard, _)| shard.as_str().rsplit('/').next().unwrap())
        .collect();
    assert_eq!(begun, source.open_shards());
    source.put("/a", b"1", None);
    end_shards(&source, "rotate");
    source.put("/a", b"2", None);
    reading.until("/a", "2").await;
    assert_eq!(reading.values("/a"), ["1", "2"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn hundreds_of_open_shards_are_followed_into_their_children() {
    let source = simulator(json!({"shards": 250, "max_open_shards": 1000}));
    let mut reading = TestStreamReader::begin(&source).await;
    assert_eq!(reading.ledger.len(), 250);
    for n in 0..1000 {
        source.put(&format!("/{n}"), b"1", None);
    }
    end_shards(&source, "rotate");
    for n in 0..1000 {
        source.put(&format!("/{n}"), b"2", None);
    }
    for n in 0..1000 {
        reading.until(&format!("/{n}"), "2").await;
        assert_eq!(reading.values(&format!("/{n}")), ["1", "2"]);
    }
    let peak = reading.order.iter().filter(|(_, end)| *end).count();
    assert!(peak > 100, "{peak}");
}

#[tokio::test(flavor = "multi_thread")]
async fn camel_24861_shards_missing_from_stale_listings_are_read_completely() {
    // For up to a minute, a listing lacks shards, or lists them without their parents.
    let source = simulator(json!({"shards": 4, "tree_lag_milliseconds": 60_000, "seed": 3}));
    // The loop below lets that minute pass within `stream_settle`, as the configuration promises.
    let mut reading = TestStreamReader::begin_as(&DynamoOptions {
        stream_settle: Duration::from_millis(500),
        ..options(&source)
    })
    .await;
    for round in 0..5 {
        for n in 0..40 {
            source.put(&format!("/{n}"), format!("{round}").as_bytes(), None);
        }
        end_shards(&source, if round % 2 == 0 { "split" } else { "rotate" });
        // The clock advances in small steps, so that the listing stays wrong for a while.
        for _ in 0..12 {
            source.service.advance(6);
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
    }
    for n in 0..40 {
        reading.until(&format!("/{n}"), "4").await;
        assert_eq!(reading.values(&format!("/{n}")), ["0", "1", "2", "3", "4"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kcl_164_a_closed_shard_without_listed_children_is_checked_again() {
    let source = simulator(json!({"tree_lag_milliseconds": 600_000, "seed": 5}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    end_shards(&source, "rotate");
    source.put("/a", b"2", None);
    reading.until("/a", "1").await;
    let before = calls(&source, "DescribeStream");
    let begun = std::time::Instant::now();
    while calls(&source, "DescribeStream") < before + 4 {
        assert!(
            begun.elapsed() < PATIENCE,
            "the reader must look for child shards"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    source.service.advance(600);
    reading.until("/a", "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_shard_listed_long_after_its_sibling_is_read() {
    let source = simulator(json!({"tree_lag_milliseconds": 600_000, "seed": 1}));
    // The reader trusts a listing after this time, which is far shorter than the simulator's ten minutes.
    let late = DynamoOptions {
        stream_settle: Duration::from_millis(300),
        ..options(&source)
    };
    let opened = TestStreamReader::open(
        DynamoSource::new(&DynamoTableClient::new(&late)),
        Checkpoint::default(),
    )
    .await;
    let mut reading = opened.unwrap();
    let write = |value: &[u8]| (0..40).for_each(|n| source.put(&format!("/{n}"), value, None));
    write(b"1");
    end_shards(&source, "split");
    write(b"2");
    let arn = source.world()["streams"][0]["arn"]
        .as_str()
        .unwrap()
        .to_owned();
    let children = || {
        let listed = source
            .service
            .call("DescribeStream", &json!({"StreamArn": arn}))
            .body;
        let shards = listed["StreamDescription"]["Shards"]
            .as_array()
            .unwrap()
            .clone();
        shards
            .iter()
            .filter(|shard| !shard["ParentShardId"].is_null())
            .count()
    };
    while children() == 0 {
        source.service.advance(1);
    }
    assert_eq!(
        children(),
        1,
        "the two shards must appear in separate listings; choose another seed"
    );
    reading.ends(1).await;
    source.service.advance(600);
    for n in 0..40 {
        reading.until(&format!("/{n}"), "2").await;
        assert_eq!(reading.values(&format!("/{n}")), ["1", "2"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_prepper_7041_shards_are_listed_when_one_ends_and_not_on_a_timer() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    // The pin lists twice, and the reader once. It repeats that three times, because a listing may lack shards for
    // long.
    let before = 2 + 1 + 3;
    reading.head().await;
    let begun = std::time::Instant::now();
    while calls(&source, "DescribeStream") < before {
        assert!(
            begun.elapsed() < PATIENCE,
            "the reader must list the shards again"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for _ in 0..3 {
        reading.head().await;
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    assert_eq!(
        calls(&source, "DescribeStream"),
        before,
        "no shard has ended, so none are listed"
    );
    end_shards(&source, "rotate");
    let begun = std::time::Instant::now();
    source.put("/a", b"1", None);
    reading.until("/a", "1").await;
    figure(
        "dynamodb-new-shard",
        format!("its first record is read after {:?}", begun.elapsed()),
    );
    assert!(!full() || begun.elapsed() < Duration::from_secs(5));
}

#[tokio::test(flavor = "multi_thread")]
async fn spanner_migration_tool_347_a_child_of_a_trimmed_shard_is_a_gap() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    reading.until("/a", "1").await;
    source.put("/a", b"2", None);
    end_shards(&source, "rotate");
    // While no reader runs, the shard and its child are trimmed. Only a grandchild is listed.
    let ledger = reading.stop();
    source.service.advance(HOUR);
    end_shards(&source, "rotate");
    source.service.advance(25 * HOUR);
    source.put("/a", b"3", None);
    let said = lost(&source, ledger).await;
    assert!(said.contains("no longer lists"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_shard_trimmed_before_its_first_read_is_a_gap() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    end_shards(&source, "rotate");
    reading.ends(1).await;
    let ledger = reading.stop();
    // The child's first record is trimmed before the second one is written. The shard is still open, but no
    // longer complete.
    source.put("/a", b"2", None);
    source.service.advance(25 * HOUR);
    source.put("/a", b"3", None);
    let said = lost(&source, ledger).await;
    assert!(said.contains("keeps records for a day"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_trimmed_before_it_is_read_is_a_gap() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    reading.until("/a", "1").await;
    let ledger = reading.stop();
    source.put("/a", b"2", None);
    source.service.advance(25 * HOUR);
    source.put("/a", b"3", None);
    lost(&source, ledger).await;

    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"4", None);
    reading.until("/a", "4").await;
    script(
        &source,
        json!([{"operation": "GetRecords", "times": 1, "fault": "trimmed_data"}]),
    );
    let (fault, said) = reading.fails().await;
    assert_eq!(fault, ErrorKind::PositionLost, "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ironsource_8_a_shard_that_no_longer_exists_is_a_gap() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    reading.until("/a", "1").await;
    // Throttling keeps the reader from reading for a long time.
    script(
        &source,
        json!([{"operation": "GetRecords", "times": 3, "fault": "throttle"}]),
    );
    source.put("/a", b"2", None);
    end_shards(&source, "rotate");
    source.service.advance(26 * HOUR);
    let (fault, said) = reading.fails().await;
    assert_eq!(fault, ErrorKind::PositionLost, "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn kinesis_adapter_1_5_a_forgotten_shard_is_not_read_again_while_listed() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    end_shards(&source, "rotate");
    source.put("/a", b"2", None);
    reading.until("/a", "2").await;
    // A destination with one lane forgets ended shards in the same way.
    let open: Checkpoint = reading
        .ledger
        .iter()
        .filter(|(_, at)| **at != Position::End)
        .map(|(partition, at)| (partition.clone(), at.clone()))
        .collect();
    reading.ledger = open;
    let mut reading = reading.again(&source).await.unwrap();
    source.put("/a", b"3", None);
    reading.until("/a", "3").await;
    assert_eq!(reading.values("/a"), ["1", "2", "3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn redpanda_4529_a_checkpoint_of_an_earlier_stream_is_a_gap() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    source.put("/a", b"1", None);
    reading.until("/a", "1").await;
    let update = |enabled: bool| {
        let mut stream = json!({"StreamEnabled": enabled});
        if enabled {
            stream["StreamViewType"] = "NEW_IMAGE".into();
        }
        let body = json!({"TableName": TABLE, "StreamSpecification": stream});
        assert_eq!(source.service.call("UpdateTable", &body).status, 200);
    };
    update(false);
    let (fault, said) = reading.fails().await;
    assert_eq!(
        fault,
        ErrorKind::Transient,
        "driftless waits for the stream: {said}"
    );
    assert!(
        said.contains("it has no stream") && said.contains("update-table"),
        "{said}"
    );
    source.service.advance(5);
    update(true);
    let error = reading.again(&source).await.map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    assert!(
        error.to_string().contains("turned off and on again"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn spiceai_10755_temporary_errors_do_not_end_the_stream() {
    let source = simulator(json!({"shards": 2}));
    let mut reading = TestStreamReader::begin(&source).await;
    let faults = [
        "throttle",
        "internal_error",
        "internal_error_done",
        "lost_request",
        "lost_answer",
        "expired_iterator",
    ];
    for (round, fault) in faults.into_iter().enumerate() {
        for call in ["GetRecords", "GetShardIterator", "DescribeStream"] {
            if fault != "expired_iterator" || call == "GetRecords" {
                script(
                    &source,
                    json!([{"operation": call, "times": 1, "fault": fault}]),
                );
            }
        }
        source.put("/a", format!("{round}").as_bytes(), None);
        end_shards(&source, "rotate");
    }
    source.put("/a", b"last", None);
    reading.until("/a", "last").await;
    assert_eq!(reading.values("/a"), ["0", "1", "2", "3", "4", "5", "last"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_head_covers_all_existing_records_without_extra_iterators() {
    let source = simulator(json!({"shards": 3, "late_milliseconds": 0}));
    let mut reading = TestStreamReader::begin(&source).await;
    for n in 0..200 {
        source.put(&format!("/{n}"), b"1", None);
    }
    let iterators = calls(&source, "GetShardIterator");
    let head = reading.head().await;
    assert!(reading.ledger.covers(&head));
    assert_eq!(
        reading.got.len(),
        200,
        "the reader has all changes up to the head"
    );
    assert_eq!(calls(&source, "GetShardIterator"), iterators);
    // The head contains every shard that has not ended, also after a split.
    end_shards(&source, "split");
    let head = reading.head().await;
    assert_eq!(
        head.iter().filter(|(_, at)| **at != Position::End).count(),
        6,
        "{head}"
    );
    assert!(reading.ledger.covers(&head));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_item_arrives_as_a_delete() {
    let source = simulator(json!({"ttl_delay_seconds": 1}));
    let ttl = json!({"TableName": TABLE, "TimeToLiveSpecification": {"Enabled": true, "AttributeName": "Expires"}});
    assert_eq!(source.service.call("UpdateTimeToLive", &ttl).status, 200);
    let mut reading = TestStreamReader::begin(&source).await;
    let now = source.world()["now_milliseconds"].as_u64().unwrap() / 1000;
    source.put("/a", b"1", Some(now + 60));
    reading.until("/a", "1").await;
    source.service.advance(120);
    source.put("/b", b"1", None);
    reading.until("/b", "1").await;
    assert_eq!(reading.values("/a"), ["1", "-"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn teleport_25170_one_auth_server_is_not_throttled_beside_our_reader() {
    // Virtual time runs at real speed, with the service's limits. A slow machine only makes the requests rarer.
    let source = SimulatedDynamo::start(&json!({}), 1);
    let reader_pause = DynamoOptions::new("test", DynamoPipelineSide::Source, TABLE).reader_pause;
    let mut reading = TestStreamReader::begin_as(&DynamoOptions {
        reader_pause,
        ..options(&source)
    })
    .await;
    let mut auth = OtherReader::of(&source);
    for count in 0..40 {
        source.put("/a", count.to_string().as_bytes(), None);
        // An auth server reads one page a second.
        assert!(
            count % 10 != 9 || auth.is_served(),
            "{}",
            source.world()["calls"]["GetRecords"]
        );
        let pause = tokio::time::Instant::now() + Duration::from_millis(100);
        while let Ok(stepped) = tokio::time::timeout_at(pause, reading.step()).await {
            stepped.unwrap();
        }
    }
    reading.until("/a", "39").await;
    assert_eq!(source.world()["calls"]["GetRecords"]["refused"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_third_reader_backs_off_and_catches_up_later() {
    let source = simulator(json!({}));
    let mut reading = TestStreamReader::begin(&source).await;
    let mut others = [OtherReader::of(&source), OtherReader::of(&source)];
    // The first two readers of a second keep the shard while the clock stands still.
    while !others.iter_mut().all(OtherReader::is_served) {
        source.service.advance(1);
    }
    source.put("/a", b"1", None);
    let refused = || {
        source.world()["calls"]["GetRecords"]["refused"]
            .as_u64()
            .unwrap()
    };
    let begun = std::time::Instant::now();
    let before = refused();
    while refused() < before + 3 {
        assert!(begun.elapsed() < PATIENCE, "the reader must try again");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // Without backing off, the reader would pause for a millisecond.
    assert!(
        begun.elapsed() > Duration::from_millis(500),
        "{:?}",
        begun.elapsed()
    );
    source.service.advance(1);
    reading.until("/a", "1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_right_after_the_snapshot_position_is_read_although_it_was_overwritten() {
    for moves_to_child in [false, true] {
        let source = simulator(json!({}));
        source.put("/a", b"older", None);
        let reading = TestStreamReader::begin_as(&options(&source)).await;
        source.put("/a", b"for an hour", None);
        source.service.advance(HOUR);
        if moves_to_child {
            end_shards(&source, "rotate");
        }
        source.put("/a", b"last", None);

        let mut reading = reading.again(&source).await.unwrap();
        reading.until("/a", "last").await;
        assert_eq!(reading.values("/a"), ["for an hour", "last"]);
    }
}
