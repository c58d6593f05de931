//! This process's membership in the consumer group. The group assigns each partition to one applier.
//!
//! The member reads no records. Each stream has its own consumer, which starts at the destination's checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::Result;
use driftless_core::model::PartitionAssignment;
use driftless_core::timing_settings::TimingSettings;
use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _, ConsumerContext, Rebalance};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::watch;

use crate::connect::{
    KafkaClientCallbacks, {self},
};
use crate::topic::KafkaTopic;

/// LIMIT: the group evicts a silent member after six seconds, the least that brokers allow. A member learns of a
/// rebalance with its next heartbeat.
const PROPERTIES: &[(&str, &str)] = &[
    ("partition.assignment.strategy", "cooperative-sticky"),
    ("session.timeout.ms", "6000"),
    ("heartbeat.interval.ms", "1000"),
    ("queued.max.messages.kbytes", "1"),
];

/// A member of a consumer group.
pub(crate) struct GroupConsumer {
    /// The assignment of each partition.
    assignments: Vec<watch::Sender<PartitionAssignment>>,
    /// The partitions whose streams have taken part.
    entered: Mutex<BTreeSet<u16>>,
    /// The applied offsets that the group does not know yet, by partition.
    applied: Mutex<BTreeMap<u16, i64>>,
    /// Becomes true when the group knows that this member has left.
    has_left: watch::Sender<bool>,
    timing: TimingSettings,
}

/// The data for the callbacks of a rebalance.
struct RebalanceContext {
    group: Arc<GroupConsumer>,
    /// The text `join consumer group …`, with which error messages name the failed operation.
    attempt: String,
}

impl ConsumerContext for KafkaClientCallbacks<RebalanceContext> {
    fn pre_rebalance(&self, consumer: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        let Rebalance::Revoke(revoked) = rebalance else {
            return;
        };
        if consumer.assignment_lost() {
            let why = format!(
                "cannot {}: its coordinator has not answered",
                self.data.attempt
            );
            self.data
                .group
                .assign(|_, _| Some(PartitionAssignment::Unknown(why.clone())));
        } else {
            self.data
                .group
                .assign(|index, _| has(revoked, index).then_some(PartitionAssignment::Theirs));
        }
    }

    fn post_rebalance(&self, consumer: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        let (Rebalance::Assign(_), Ok(ours)) = (rebalance, consumer.assignment()) else {
            return;
        };
        // A failed pause is harmless: the member discards the records that it receives.
        drop(consumer.pause(&ours));
        let numbers: Vec<i32> = ours.elements().iter().map(|one| one.partition()).collect();
        tracing::info!(partitions = ?numbers, "the consumer group has assigned partitions to this process");
        self.data.group.assign(|index, _| {
            Some(if has(&ours, index) {
                PartitionAssignment::Ours
            } else {
                PartitionAssignment::Theirs
            })
        });
    }
}

fn has(list: &TopicPartitionList, index: usize) -> bool {
    list.elements()
        .iter()
        .any(|one| usize::try_from(one.partition()) == Ok(index))
}

impl GroupConsumer {
    /// Joins the group of `topic`, on a thread that runs until [`GroupConsumer::leave`].
    pub(crate) fn join(topic: &KafkaTopic) -> Result<Arc<Self>> {
        let name = topic.cluster.group();
        let options = &topic.options;
        let attempt = format!(
            "join consumer group {name} at {}",
            options.connection.brokers
        );
        let waits = || {
            watch::Sender::new(PartitionAssignment::Unknown(format!(
                "waiting for consumer group {name}"
            )))
        };
        let assignments = (0..options.partitions).map(|_| waits()).collect();
        let group = Arc::new(Self {
            assignments,
            entered: Mutex::default(),
            applied: Mutex::default(),
            has_left: watch::Sender::new(false),
            timing: *topic.timing(),
        });
        let context = KafkaClientCallbacks::new(RebalanceContext {
            group: Arc::clone(&group),
            attempt: attempt.clone(),
        });
        let consumer = options.connection.consumer(&name, PROPERTIES, context)?;
        consumer
            .subscribe(&[&options.topic])
            .map_err(|error| consumer.context().translate_error(&attempt, &error))?;
        let member = Arc::clone(&group);
        let topic = options.topic.clone();
        drop(connect::blocking(move || {
            member.serve(&consumer, &topic);
            drop(consumer);
            member.has_left.send_replace(true);
            Ok(())
        }));
        Ok(group)
    }

    fn serve(&self, consumer: &BaseConsumer<KafkaClientCallbacks<RebalanceContext>>, topic: &str) {
        let context = consumer.context();
        let mut committed = Instant::now();
        let mut logged = String::new();
        while self
            .assignments
            .iter()
            .all(|one| *one.borrow() != PartitionAssignment::Left)
        {
            if let Some(Err(error)) = consumer.poll(Duration::from_millis(100))
                && connect::is_refusal(connect::code(&error))
            {
                let why = context
                    .translate_error(&context.data.attempt, &error)
                    .to_string();
                self.assign(|_, old| {
                    matches!(old, PartitionAssignment::Unknown(_))
                        .then(|| PartitionAssignment::Unknown(why.clone()))
                });
                if logged != why {
                    tracing::error!("{why}");
                    logged = why;
                }
            }
            if committed.elapsed() > self.timing.periods.offsets {
                committed = Instant::now();
                self.commit(consumer, topic);
            }
        }
    }

    /// Passes the applied offsets to the group. Ignores errors, because the offsets are only for monitoring.
    fn commit(&self, consumer: &BaseConsumer<KafkaClientCallbacks<RebalanceContext>>, topic: &str) {
        let mut list = TopicPartitionList::new();
        for (index, offset) in std::mem::take(&mut *self.applied.lock()) {
            drop(list.add_partition_offset(topic, index.into(), Offset::Offset(offset)));
        }
        if list.count() > 0 {
            drop(consumer.commit(&list, CommitMode::Async));
        }
    }

    /// Updates the assignments. `new` gets each partition's number and current assignment. It returns the new
    /// assignment, or `None` to keep the current one.
    fn assign(&self, new: impl Fn(usize, &PartitionAssignment) -> Option<PartitionAssignment>) {
        for (index, assignment) in self.assignments.iter().enumerate() {
            assignment.send_if_modified(|old| {
                let changed =
                    new(index, old).filter(|new| new != old && *old != PartitionAssignment::Left);
                changed.map(|new| *old = new).is_some()
            });
        }
    }

    /// Whether the stream of a partition has been part of this membership, and that is over.
    pub(crate) fn was_left_by(&self, index: u16) -> bool {
        self.entered.lock().contains(&index)
            && *self.assignments[usize::from(index)].borrow() == PartitionAssignment::Left
    }

    /// Lets the stream of a partition take part, and returns its assignment. One that comes after
    /// the others have left ends with them.
    pub(crate) fn enter(&self, index: u16) -> watch::Receiver<PartitionAssignment> {
        self.entered.lock().insert(index);

        self.assignments[usize::from(index)].subscribe()
    }

    /// Notes that the destination has all records of a partition before `offset`.
    pub(crate) fn applied(&self, index: u16, offset: i64) {
        self.applied.lock().insert(index, offset);
    }

    /// Leaves the group.
    pub(crate) async fn leave(&self) {
        self.assign(|_, _| Some(PartitionAssignment::Left));
        drop(
            tokio::time::timeout(
                self.timing.limits.leave,
                self.has_left.subscribe().wait_for(|has_left| *has_left),
            )
            .await,
        );
    }
}
