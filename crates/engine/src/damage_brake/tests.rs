//! The brake with a small policy of its own. `tests/it/replication/brake` tests it with Teleport's kinds.

use std::ops::Range;

use driftless_core::model::{ChangePositionScheme, ConsentScope, SourceTable};

use super::*;

/// A key is `CLASS/NAME`, or has no class. The body says what a put makes of its item.
struct TestPolicy;

impl DamagePolicy for TestPolicy {
    fn class<'a>(&'a self, row: RowChange<'a>) -> Option<&'a str> {
        Some(str::from_utf8(row.key).ok()?.split_once('/')?.0)
    }

    fn counts(&self, class: &str) -> bool {
        class != "locks"
    }

    fn weight(&self, row: RowChange<'_>, _: bool) -> Option<ItemImportance> {
        match row.body {
            b"expires" | b"garbled" => Some(ItemImportance::Void),
            b"derived" => Some(ItemImportance::Uncounted),
            b"unknown" => None,
            _ => Some(ItemImportance::Counted),
        }
    }

    fn essential_classes(&self) -> &[&[&str]] {
        &[&["users", "connectors"]]
    }

    fn is_garbled(&self, row: RowChange<'_>) -> bool {
        row.body == b"garbled"
    }

    fn is_readable(&self, row: RowChange<'_>) -> bool {
        row.body == b"new"
    }

    fn vital_value(&self, row: RowChange<'_>, _: bool) -> Option<Vec<u8>> {
        (row.key.starts_with(b"authority") && row.body != b"unknown").then(|| row.body.to_vec())
    }

    /// A value that is not "foreign" must stay, unless it is "rotated" to one that is worth nothing.
    fn loss(&self, key: &[u8], old: &[u8], now: &VitalItems) -> Option<String> {
        let is_kept = now
            .get(key)
            .is_some_and(|new| new == old || new == b"rotated");
        (!is_kept && !matches!(old, b"foreign" | b"rotated")).then(|| "has lost a key".to_owned())
    }
}

#[derive(Clone)]
struct Change {
    op: ChangeOp,
    table: &'static str,
    key: String,
    body: &'static str,
    at: UnixMicros,
    ends_transaction: bool,
}

fn put(key: &str, body: &'static str, second: i64) -> Vec<Change> {
    vec![Change {
        op: ChangeOp::Put,
        table: "",
        key: key.to_owned(),
        body,
        at: second * SECOND,
        ends_transaction: true,
    }]
}

fn delete(key: &str, second: i64) -> Vec<Change> {
    vec![Change {
        op: ChangeOp::Delete,
        ..put(key, "", second).remove(0)
    }]
}

fn clear(table: &'static str, second: i64) -> Vec<Change> {
    vec![Change {
        op: ChangeOp::Clear,
        table,
        ..put("", "", second).remove(0)
    }]
}

fn puts(class: &str, names: Range<u32>, body: &'static str) -> Vec<Change> {
    names
        .flat_map(|name| put(&format!("{class}/{name}"), body, 1))
        .collect()
}

fn deletes(class: &str, names: Range<u32>, second: i64) -> Vec<Change> {
    names
        .flat_map(|name| delete(&format!("{class}/{name}"), second))
        .collect()
}

/// The transaction of `changes` goes on with the next change.
fn unfinished(mut changes: Vec<Change>) -> Vec<Change> {
    for change in &mut changes {
        change.ends_transaction = false;
    }
    changes
}

fn partition() -> PartitionId {
    PartitionId::new("test")
}

/// The position after a transaction that ends with change number `count`.
fn position(count: usize) -> Position {
    Position::at(count.to_be_bytes())
}

fn batch(parts: &[Vec<Change>]) -> ChangeBatch {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&partition(), position(0), ChangePositionScheme::Ordinal);
    let plain = Arc::default();

    for change in parts.concat() {
        let table = match change.table {
            "" => batch.table(&plain),
            name => batch.table(&Arc::new(SourceTable {
                name: name.to_owned(),
                shape: Vec::new(),
            })),
        };
        batch.push(
            change.op,
            false,
            table,
            change.key.as_bytes(),
            change.body.as_bytes(),
            change.at,
        );
        if change.ends_transaction {
            batch.resume_at(position(batch.len()));
        }
    }
    batch
}

/// Trips at over 20 % and at least 3 items.
fn brake_of(replica: &[Vec<Change>]) -> DamageBrake {
    let mut brake = DamageBrake::new(DamageBrakeRules {
        policy: Arc::new(TestPolicy),
        threshold: DeletionThreshold {
            percent: 20,
            min_items: 3,
        },
    });
    batch(replica).rows().for_each(|row| brake.note(row, true));
    brake.is_armed = true;
    brake
}

fn replica() -> Vec<Change> {
    [
        put("authority", "key", 1),
        puts("roles", 0..20, ""),
        puts("users", 0..2, ""),
        puts("connectors", 0..1, ""),
        puts("nodes", 0..5, "derived"),
    ]
    .concat()
}

fn brake() -> DamageBrake {
    brake_of(&[replica()])
}

fn judge(brake: &mut DamageBrake, changes: &[Vec<Change>]) -> Option<BrakeHold> {
    let trip = brake.judge(&mut batch(changes), 9000 * SECOND)?;
    Some(trip.hold)
}

fn damage(changes: &[Vec<Change>]) -> Option<DetectedDamage> {
    judge(&mut brake(), changes).map(|hold| hold.damage)
}

/// Returns the second in which the damage has begun.
#[track_caller]
fn began(brake: &mut DamageBrake, changes: &[Vec<Change>]) -> i64 {
    let first = judge(brake, changes)
        .unwrap()
        .before
        .unwrap()
        .as_microsecond()
        + 1;
    assert_eq!(first % SECOND, 0);
    first / SECOND
}

fn lost(class: &str, deleted: u64, of: u64) -> DetectedDamage {
    DetectedDamage::Deletions {
        class: class.to_owned(),
        deleted,
        of,
    }
}

fn lost_key() -> DetectedDamage {
    DetectedDamage::Source("has lost a key".to_owned())
}

fn accepting(damage: DetectedDamage, through: Position) -> DamageBrake {
    let hold = BrakeHold {
        through: Checkpoint::from_iter([(partition(), through)]),
        ..BrakeHold::new(damage, Timestamp::UNIX_EPOCH)
    };
    let acceptance = hold.acceptance(&HeldDamageBacklog::default(), ConsentScope::Shown);
    DamageBrake {
        accepted: Some(Arc::new(hold.clone().accept(&hold, &acceptance))),
        ..brake()
    }
}

fn resync(brake: &DamageBrake, source: &[Vec<Change>]) -> Vec<DetectedDamage> {
    let mut removed = brake.clone();
    batch(source).rows().for_each(|row| removed.strike(row));
    brake.judge_resync(&removed)
}

/// The replica's items, but for those whose keys begin with `prefix`.
fn without(prefix: &str) -> Vec<Change> {
    let mut rest = replica();
    rest.retain(|change| !change.key.starts_with(prefix));
    rest
}

#[test]
fn a_class_may_lose_its_share_or_a_few_items() {
    let rules = brake().rules;
    let trips = |class, deleted, of| rules.judge(class, deleted, of, |_| true).is_some();

    assert!(trips("roles", 3, 14) && trips("roles", 21, 100));
    assert!(!trips("roles", 3, 15) && !trips("roles", 2, 2));
    assert!(!trips("locks", 100, 100));
}

#[test]
fn an_essential_group_must_keep_one_item() {
    let users = deletes("users", 0..2, 10);
    let connector = deletes("connectors", 0..1, 10);
    assert_eq!(damage(std::slice::from_ref(&users)), None);
    assert_eq!(damage(&[connector, users]), Some(lost("users", 2, 2)));

    let rules = brake().rules;
    let trips = |class, deleted, of| rules.judge(class, deleted, of, |_| false).is_some();
    assert!(!trips("users", 0, 0) && !trips("users", 1, 2) && !trips("roles", 1, 1));
}

#[test]
fn deletions_add_up_for_five_minutes() {
    let first = deletes("roles", 0..4, 1000);
    assert_eq!(
        damage(&[first.clone(), delete("roles/4", 1300)]),
        Some(lost("roles", 5, 20))
    );
    assert_eq!(damage(&[first, delete("roles/4", 1301)]), None);
}

#[test]
fn changes_up_to_an_acceptance_are_no_damage_and_date_none() {
    let accepting_until = |second| DamageBrake {
        accepted_until: Some(second * SECOND),
        ..brake()
    };
    let changes = [deletes("roles", 0..8, 1000), deletes("roles", 8..20, 1010)];

    assert_eq!(began(&mut accepting_until(999), &changes), 1000);
    assert_eq!(began(&mut accepting_until(1000), &changes), 1010);
    assert_eq!(judge(&mut accepting_until(1010), &changes), None);

    let mut backlog = HeldDamageBacklog::default();
    accepting_until(1000).survey(&batch(&changes), &Position::Start, &mut backlog);
    assert_eq!(backlog.damages, [lost("roles", 12, 12)]);
}

#[test]
fn a_cleared_window_dates_no_damage() {
    let mut brake = brake();
    let earlier = [
        deletes("roles", 0..3, 1000),
        put("roles/3", "changed", 1000),
        put("roles/4", "garbled", 1000),
        put("other/0", "derived", 1000),
        delete("other/0", 1000),
    ];
    assert_eq!(judge(&mut brake, &earlier), None);

    brake.clear_window();
    assert_eq!(began(&mut brake, &[put("authority", "other", 1010)]), 1010);
}

#[test]
fn only_items_that_are_gone_count() {
    let four = deletes("roles", 0..4, 10);
    assert_eq!(damage(&[four.clone(), four.clone()]), None);
    assert_eq!(
        damage(&[four.clone(), puts("roles", 0..4, ""), four.clone()]),
        None
    );
    assert_eq!(damage(&[deletes("nodes", 0..5, 10)]), None);
    assert_eq!(damage(&[four.clone(), put("roles/4", "unknown", 10)]), None);
    assert_eq!(
        damage(&[four, put("roles/4", "expires", 10)]),
        Some(lost("roles", 5, 20))
    );
}

#[test]
fn an_item_that_no_longer_counts_is_not_lost() {
    let changes = [
        delete("roles/0", 10),
        puts("roles", 1..6, "derived"),
        deletes("roles", 1..9, 10),
    ];
    assert_eq!(damage(&changes), Some(lost("roles", 4, 15)));

    let last = [
        deletes("roles", 0..3, 10),
        puts("roles", 3..10, "derived"),
        delete("authority", 20),
    ];
    assert_eq!(began(&mut brake(), &last), 10);
}

#[test]
fn a_brake_that_is_not_armed_only_counts() {
    let mut brake = DamageBrake {
        is_armed: false,
        ..brake()
    };
    assert_eq!(
        judge(
            &mut brake,
            &[delete("authority", 10), deletes("roles", 0..10, 10)]
        ),
        None
    );

    let census = brake.census(Timestamp::UNIX_EPOCH);
    assert_eq!((census.classes["roles"], census.vital), (10, 0));
    assert!(
        brake
            .without_census()
            .census(Timestamp::UNIX_EPOCH)
            .classes
            .is_empty()
    );

    brake.is_armed = true;
    assert_eq!(judge(&mut brake, &[deletes("roles", 10..12, 10)]), None);
}

#[test]
fn a_truncation_empties_its_table_or_everything() {
    let tables = || {
        brake_of(&[
            puts("roles", 0..20, ""),
            puts("apps", 0..5, ""),
            puts("empty", 0..1, ""),
            delete("empty/0", 1),
        ])
    };
    let named = |table| {
        judge(&mut tables(), &[clear(table, 10)])
            .map(|hold| hold.named().cloned().collect::<Vec<_>>())
    };

    assert_eq!(named("apps"), Some(vec![lost("apps", 5, 5)]));
    assert_eq!(
        named(""),
        Some(vec![lost("apps", 5, 5), lost("roles", 20, 20)])
    );
    assert_eq!(named("empty"), None);
    assert_eq!(damage(&[clear("", 10)]), Some(lost_key()));
}

#[test]
fn a_vital_item_must_keep_its_value() {
    for change in [
        delete("authority", 10),
        put("authority", "another", 10),
        put("authority", "expires", 10),
    ] {
        assert_eq!(damage(&[change]), Some(lost_key()));
    }
    assert_eq!(
        damage(&[put("authority", "key", 10), put("authority", "unknown", 10)]),
        None
    );

    let foreign = brake_of(&[replica(), put("authority of a leaf", "foreign", 1)]);
    assert_eq!(foreign.census(Timestamp::UNIX_EPOCH).vital, 1);
}

#[test]
fn a_hold_cuts_the_batch_before_the_first_deletion_of_the_damage() {
    let mut changes = batch(&[
        delete("roles/0", 600),
        put("apps/1", "", 999),
        delete("nodes/0", 1000),
        put("apps/2", "", 1001),
        deletes("roles", 1..9, 1002),
    ]);
    let hold = brake().judge(&mut changes, 9000 * SECOND).unwrap().hold;

    assert_eq!(changes.upto(), &position(2));
    assert_eq!(hold.before.unwrap().as_microsecond(), 1000 * SECOND - 1);
    assert_eq!(hold.since.as_second(), 9000);
    assert_eq!(hold.through.get(&partition()), &position(12));
}

#[test]
fn deletions_begin_with_their_burst_or_with_a_class_that_has_lost_much() {
    let wipe = delete("authority", 1000);
    let slowly = |class: &str, seconds: &[i64]| {
        let each = seconds.iter().enumerate();
        each.flat_map(|(n, second)| delete(&format!("{class}/{n}"), *second))
            .collect::<Vec<_>>()
    };
    for (changes, expected) in [
        // What has come back is no part of the damage.
        (
            vec![
                delete("nodes/0", 900),
                put("nodes/0", "derived", 901),
                wipe.clone(),
            ],
            1000,
        ),
        (vec![delete("nodes/0", 998), wipe.clone()], 998),
        // Nor is ordinary work, in another class or in the same.
        (vec![delete("nodes/0", 950), wipe.clone()], 1000),
        (vec![slowly("roles", &[800, 900]), wipe.clone()], 1000),
        (
            vec![delete("nodes/0", 950), deletes("roles", 0..9, 1000)],
            1000,
        ),
        (
            vec![delete("roles/19", 950), deletes("roles", 0..9, 1000)],
            1000,
        ),
        // Slow damage is undone from its first deletion on.
        (vec![slowly("roles", &[800, 850, 900, 950, 1000])], 800),
        (
            vec![deletes("roles", 0..2, 800), deletes("roles", 2..9, 1000)],
            800,
        ),
        (
            vec![
                delete("nodes/0", 950),
                slowly("roles", &[960, 970, 980, 990]),
                wipe.clone(),
            ],
            950,
        ),
    ] {
        assert_eq!(began(&mut brake(), &changes), expected);
    }
}

#[test]
fn a_change_without_a_commit_time_has_the_time_of_its_judgement() {
    assert_eq!(began(&mut brake(), &[delete("authority", 0)]), 9000);
}

#[test]
fn an_overwrite_of_a_vital_item_begins_with_its_burst() {
    let overwrite = put("authority", "another", 1000);
    for (earlier, expected) in [
        (put("roles/1", "new", 999), 999),
        (put("nodes/1", "derived", 999), 999),
        (put("nodes/1", "now counted", 999), 999),
        (put("no class", "", 999), 999),
        (delete("roles/1", 999), 999),
        (put("roles/1", "new", 998), 1000),
        (delete("roles/1", 998), 1000),
        (put("roles/1", "garbled", 700), 700),
        (put("roles/new", "", 999), 1000),
        (put("tokens/1", "expires", 999), 1000),
    ] {
        assert_eq!(began(&mut brake(), &[earlier, overwrite.clone()]), expected);
    }

    let edits = [990, 997, 998, 999].map(|second| put("roles/1", "new", second));
    assert_eq!(
        began(&mut brake(), &[&edits[..], &[overwrite]].concat()),
        997
    );
}

#[test]
fn garbling_spares_the_readable_edits_before_it() {
    for (earlier, expected) in [
        (put("roles/1", "new", 999), 1000),
        (put("no class", "a password's hash, or garbage", 999), 999),
        (put("no class", "a password's hash, or garbage", 998), 1000),
        (delete("roles/1", 999), 999),
        (delete("roles/1", 900), 1000),
    ] {
        assert_eq!(
            began(&mut brake(), &[earlier, put("authority", "garbled", 1000)]),
            expected
        );
    }
}

#[test]
fn an_overwrite_is_forgotten_after_five_minutes_without_another() {
    let changes = [put("tokens/1", "garbled", 699), delete("authority", 1000)];
    assert_eq!(began(&mut brake(), &changes), 1000);
}

#[test]
fn an_overwrite_counts_if_only_one_of_two_samples_has_its_key() {
    let large = brake_of(&[
        replica(),
        puts("nodes", 0..20, "derived"),
        puts("nodes", 20..SAMPLE as u32 + 30, ""),
    ]);
    for name in 0..20 {
        let changes = [
            put(&format!("nodes/{name}"), "", 999),
            put("authority", "another", 1000),
        ];
        assert_eq!(began(&mut large.clone(), &changes), 999);
    }
}

#[test]
fn deletions_distrust_only_garbled_overwrites() {
    let edit = put("roles/19", "new", 700);
    assert_eq!(
        began(&mut brake(), &[edit.clone(), delete("authority", 1000)]),
        1000
    );
    assert_eq!(
        began(
            &mut brake(),
            &[
                edit.clone(),
                deletes("roles", 0..4, 1000),
                put("roles/4", "expires", 1000)
            ]
        ),
        1000
    );
    assert_eq!(
        began(
            &mut brake(),
            &[
                edit,
                deletes("roles", 0..4, 1000),
                put("roles/4", "garbled", 1000)
            ]
        ),
        1000
    );
    assert_eq!(
        began(
            &mut brake(),
            &[put("tokens/1", "garbled", 700), delete("authority", 1000)]
        ),
        700
    );
}

#[test]
fn a_repeated_write_overwrites_nothing() {
    let changes = [
        put("roles/1", "", 799),
        put("roles/2", "", 800),
        put("authority", "another", 801),
    ];
    let mut brake = DamageBrake {
        complete: Some(800 * SECOND),
        ..brake()
    };
    assert_eq!(began(&mut brake, &changes), 800);
}

#[test]
fn damage_begins_with_its_transaction() {
    let start = unfinished(put("apps/1", "", 100));
    let harm = delete("authority", 1000);
    assert_eq!(
        began(
            &mut brake(),
            &[put("apps/0", "", 50), start.clone(), harm.clone()]
        ),
        100
    );
    assert_eq!(
        began(
            &mut brake(),
            &[start.clone(), put("apps/2", "", 999), harm.clone()]
        ),
        1000
    );

    // The transaction goes on in the next batch, or has ended with the first.
    for (first, expected) in [
        (start.clone(), 100),
        ([start, put("apps/2", "", 101)].concat(), 1000),
    ] {
        let mut brake = brake();
        assert_eq!(judge(&mut brake, &[first]), None);
        assert_eq!(began(&mut brake, std::slice::from_ref(&harm)), expected);
    }
}

#[test]
fn a_hold_reaches_to_the_end_of_an_open_transaction() {
    let hold = judge(
        &mut brake(),
        &[put("apps/1", "", 10), unfinished(delete("authority", 10))],
    )
    .unwrap();
    assert_eq!(hold.through.get(&partition()), &position(1).plus(u64::MAX));

    // A batch may also begin within one.
    let mut rest = ChangeBatch::unpooled();
    rest.begin(
        &partition(),
        position(1).plus(7),
        ChangePositionScheme::Ordinal,
    );
    rest.push_row(batch(&[delete("authority", 10)]).row(0));
    assert_eq!(reach(&rest).get(&partition()), &position(1).plus(u64::MAX));
}

#[test]
fn accepted_damage_passes_up_to_its_size_and_its_position() {
    let trip = |mut brake: DamageBrake, count| {
        judge(&mut brake, &[deletes("roles", 0..count, 10)]).map(|hold| hold.damage)
    };
    let half = || lost("roles", 10, 20);

    assert_eq!(trip(accepting(half(), position(100)), 12), None);
    assert_eq!(
        trip(accepting(half(), position(100)), 13),
        Some(lost("roles", 3, 10))
    );
    assert_eq!(
        trip(accepting(half(), position(5)), 10),
        Some(lost("roles", 4, 15))
    );

    let mut brake = accepting(lost_key(), position(100));
    assert_eq!(judge(&mut brake, &[delete("authority", 10)]), None);
}

#[test]
fn uncounted_deletions_belong_to_the_acceptance_that_is_applied() {
    let mut brake = accepting(lost("roles", 10, 20), position(100));
    assert_eq!(
        began(
            &mut brake,
            &[delete("nodes/0", 900), delete("authority", 1000)]
        ),
        1000
    );
}

#[test]
fn an_accepted_truncation_is_measured_by_what_it_leaves() {
    let holds_roles = |accepted| {
        let mut brake = accepting(lost("roles", accepted, 20), position(100));
        let hold = judge(&mut brake, &[clear("roles", 10)]).unwrap();
        hold.named().any(|damage| *damage == lost("roles", 20, 20))
    };
    assert!(holds_roles(19) && !holds_roles(20));
}

#[test]
fn a_survey_finds_the_worst_damage_after_a_position() {
    let changes = batch(&[delete("authority", 10), deletes("roles", 0..15, 10)]);
    let mut backlog = HeldDamageBacklog::default();
    brake().survey(&changes, &position(1), &mut backlog);

    assert_eq!(backlog.damages, [lost("roles", 15, 20)]);
    assert_eq!(backlog.through.get(&partition()), &position(16));
}

#[test]
fn a_resync_is_judged_by_what_the_source_lacks() {
    let brake = brake();
    assert_eq!(resync(&brake, &[replica()]), []);
    assert_eq!(
        resync(&brake, &[without("roles/1")]),
        [lost("roles", 11, 20)]
    );
    assert_eq!(
        resync(&brake, &[without("roles"), puts("roles", 0..20, "expires")]),
        [lost("roles", 20, 20)]
    );

    assert_eq!(resync(&brake, &[without("authority")]), [lost_key()]);
    assert_eq!(
        resync(
            &brake,
            &[without("authority"), put("authority", "rotated", 1)]
        ),
        []
    );
}

#[test]
fn a_resync_must_leave_a_counted_item_of_an_essential_group() {
    let brake = brake_of(&[puts("users", 0..2, "")]);
    assert_eq!(resync(&brake, &[puts("connectors", 0..1, "")]), []);
    assert_eq!(
        resync(&brake, &[puts("connectors", 0..1, "derived")]),
        [lost("users", 2, 2)]
    );
}

#[test]
fn a_resync_may_exceed_what_was_accepted_by_less_than_the_threshold() {
    let brake = accepting(lost("roles", 10, 20), Position::Start);
    let keeping = |count| resync(&brake, &[without("roles"), puts("roles", 0..count, "")]);

    assert_eq!(keeping(10), []);
    assert_eq!(keeping(8), []);
    assert_eq!(keeping(7), [lost("roles", 13, 20)]);
    assert_eq!(resync(&brake, &[without("authority")]), [lost_key()]);
}

#[test]
fn a_large_class_is_sampled() {
    let mut class = ItemClassCount::default();
    let hash = |n: usize| HASHER.hash_one(n);
    for n in 0..SAMPLE {
        assert!(!class.insert(hash(n)));
    }
    assert_eq!(class.items(class.keys.len()), SAMPLE as u64);

    for n in SAMPLE..100_000 {
        class.insert(hash(n));
        assert!(class.keys.len() <= SAMPLE);
    }
    assert!((97_000..103_000).contains(&class.items(class.keys.len())));
    assert!(
        class.insert(u64::MAX),
        "a key outside the sample may have been there"
    );
}

#[test]
fn nothing_older_than_the_window_is_kept() {
    let mut class = ItemClassCount::default();
    let mut times = SlidingWindowCounter::default();
    let mut transactions = LongTransactions::default();
    for second in 1..=1000 {
        class.shrunk(2000 - second as usize, second * SECOND);
        times.note(second * SECOND);
        transactions.note(second * SECOND - 1, second * SECOND);
    }
    transactions.note(1000 * SECOND, 1000 * SECOND);

    assert_eq!(
        [class.peaks.len(), times.0.len(), transactions.0.len()],
        [301; 3]
    );
}
