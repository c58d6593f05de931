//! Tests each rule of the lineage, then all of them in random worlds: shards end and split, listings are wrong, and
//! readers are killed at any point.

use super::*;

fn list(all: &[(&str, &str)]) -> Vec<ListedShard> {
    let parent = |parent: &str| (!parent.is_empty()).then(|| parent.to_owned());
    let closed = |id: &str| all.iter().any(|(_, above)| *above == id);
    all.iter()
        .map(|(id, above)| ListedShard {
            id: (*id).to_owned(),
            parent: parent(above),
            closed: closed(id),
        })
        .collect()
}

fn known(all: &[(&str, ShardProgress)]) -> BTreeMap<String, ShardProgress> {
    all.iter()
        .map(|(id, known)| ((*id).to_owned(), known.clone()))
        .collect()
}

fn at(number: u64) -> ShardProgress {
    ShardProgress::At(offset(number))
}

fn offset(number: u64) -> ShardOffset {
    if number == 0 {
        ShardOffset::begin(1)
    } else {
        ShardOffset::after(&number.to_string(), 1).unwrap()
    }
}

fn late(lineage: &ShardLineage) -> Vec<String> {
    lineage.late().into_iter().map(|(id, _)| id).collect()
}

fn ready(lineage: &ShardLineage) -> Vec<&str> {
    lineage.ready().map(|(id, _)| id).collect()
}

const NOW: i64 = 100;

#[test]
fn child_shard_is_ready_only_after_its_parent_ended() {
    let listing = list(&[("a", ""), ("b", "a"), ("c", "b")]);
    let mut lineage = ShardLineage::open(&known(&[("a", at(5))]), &listing, NOW).unwrap();
    assert_eq!(ready(&lineage), ["a"]);
    lineage.drained("a");
    assert!(ready(&lineage).is_empty());
    assert_eq!(lineage.children("a"), ["b"]);
    lineage.announce("b", offset(0));
    assert!(
        ready(&lineage).is_empty(),
        "a child must wait until its parent's end was sent"
    );
    lineage.end("a", NOW);
    assert_eq!(ready(&lineage), ["b"]);
    assert_eq!(
        lineage.open_shards().map(|(id, _)| id).collect::<Vec<_>>(),
        ["b", "c"]
    );
}

#[test]
fn shard_with_a_known_descendant_counts_as_ended() {
    // `a` and `b` were forgotten, and a late listing names them again.
    let listing = list(&[("a", ""), ("b", "a"), ("c", "b")]);
    let lineage = ShardLineage::open(&known(&[("c", at(9))]), &listing, NOW).unwrap();
    assert_eq!(ready(&lineage), ["c"]);
    // Some lanes missed the end of `a`, but all of them know its child.
    let lineage =
        ShardLineage::open(&known(&[("a", at(5)), ("b", at(0))]), &listing[..2], NOW).unwrap();
    assert_eq!(lineage.end_pending(), ["a"]);
    // If only some lanes know the child, `a` may not have ended.
    let lineage = ShardLineage::open(
        &known(&[("a", at(5)), ("b", ShardProgress::InSomeLanes)]),
        &listing[..2],
        NOW,
    )
    .unwrap();
    assert_eq!(
        (ready(&lineage), lineage.end_pending().len()),
        (vec!["a"], 0)
    );
}

#[test]
fn unlisted_shard_that_has_not_ended_is_a_gap() {
    let gap = ShardLineage::open(&known(&[("a", at(5))]), &list(&[("b", "a")]), NOW).unwrap_err();
    assert!(
        gap.0.contains("DynamoDB no longer lists shard a"),
        "{gap:?}"
    );
    // A shard that has ended need not be listed.
    let lineage = ShardLineage::open(
        &known(&[("a", ShardProgress::Ended), ("b", at(0))]),
        &list(&[("b", "a")]),
        NOW,
    )
    .unwrap();
    assert_eq!(ready(&lineage), ["b"]);
}

#[test]
fn shard_with_unknown_parents_is_a_gap() {
    // `a` has ended, and its child `b` was trimmed before driftless read it. So `c` must not start as if nothing were
    // missing.
    let gap = ShardLineage::open(
        &known(&[("a", ShardProgress::Ended)]),
        &list(&[("a", ""), ("c", "b")]),
        NOW,
    )
    .unwrap_err();
    assert!(
        gap.0
            .contains("shard c follows b, which driftless has not read"),
        "{gap:?}"
    );
    let gap = ShardLineage::open(&known(&[("a", at(1))]), &list(&[("a", ""), ("x", "")]), NOW)
        .unwrap_err();
    assert!(
        gap.0.contains("changes before shard x may be missing"),
        "{gap:?}"
    );
    // `x` never started, and its parent is no longer listed. So the first records of `x` may be trimmed, too.
    let one = known(&[("a", ShardProgress::Ended), ("b", at(1))]);
    assert!(ShardLineage::open(&one, &list(&[("b", "a"), ("x", "a")]), NOW).is_err());
    let late = ShardLineage::open(&one, &list(&[("a", ""), ("b", "a"), ("x", "a")]), NOW).unwrap();
    assert_eq!(
        self::late(&late),
        ["x"],
        "`x` must be read, because its parent is still listed"
    );
}

#[test]
fn later_listings_add_shards_but_never_remove_them() {
    let mut lineage =
        ShardLineage::open(&known(&[("a", at(5))]), &list(&[("a", "")]), NOW).unwrap();
    lineage.listed(&list(&[]), NOW).unwrap();
    assert_eq!(ready(&lineage), ["a"]);
    assert!(
        lineage
            .listed(&list(&[("a", ""), ("c", "b")]), NOW)
            .is_err(),
        "a listing without the parent of `c` must be a gap"
    );
    lineage
        .listed(&list(&[("a", ""), ("b", "a"), ("c", "b")]), NOW)
        .unwrap();
    lineage.drained("a");
    lineage.announce("b", offset(0));
    lineage.end("a", NOW);
    lineage
        .listed(
            &list(&[("a", ""), ("b", "a"), ("c", "b"), ("b2", "a")]),
            NOW,
        )
        .unwrap();
    assert_eq!(late(&lineage), ["b2"]);
    lineage.announce("b2", offset(0));
    assert_eq!(ready(&lineage), ["b", "b2"]);
}

#[test]
fn ended_shard_is_named_until_listings_lack_it_for_long() {
    let whole = list(&[("a", ""), ("b", "a"), ("c", "b")]);
    let from = known(&[
        ("a", ShardProgress::Ended),
        ("b", ShardProgress::Ended),
        ("c", at(1)),
    ]);
    let mut lineage = ShardLineage::open(&from, &whole, 0).unwrap();
    let named = |lineage: &ShardLineage| lineage.ended().map(str::to_owned).collect::<Vec<_>>();
    lineage.listed(&whole[1..], 100).unwrap();
    lineage.forget_old_ends(100, 50);
    lineage.listed(&whole, 140).unwrap();
    lineage.forget_old_ends(140, 50);
    lineage.listed(&whole[1..], 149).unwrap();
    lineage.forget_old_ends(149, 50);
    lineage.listed(&whole[1..], 198).unwrap();
    lineage.forget_old_ends(198, 50);
    assert_eq!(
        named(&lineage),
        ["a", "b"],
        "`a` must stay, because the listing at 140 had it again"
    );
    lineage.listed(&whole[1..], 199).unwrap();
    lineage.forget_old_ends(199, 50);
    assert_eq!(named(&lineage), ["b"]);
    // A later listing has `a` again, but not `b`. Then `a` is neither read again nor listed as ended.
    lineage
        .listed(&[whole[0].clone(), whole[2].clone()], 300)
        .unwrap();
    lineage.forget_old_ends(300, 50);
    assert_eq!(
        (named(&lineage), ready(&lineage), lineage.late().len()),
        (vec!["b".to_owned()], vec!["c"], 0)
    );
    lineage.listed(&whole[2..], 400).unwrap();
    lineage.forget_old_ends(400 + 50 + KEPT, 50);
    assert_eq!(lineage.0.len(), 1, "ended shards must be forgotten at last");
}

#[test]
fn forgotten_shard_in_a_late_listing_is_a_gap() {
    // `s` and `c` were forgotten. The listing has `s`, but lacks `c`, which would show that `s` has ended.
    let from = known(&[("p", ShardProgress::Ended), ("t", at(1)), ("d", at(1))]);
    let listing = list(&[("p", ""), ("s", "p"), ("t", "p"), ("d", "c")]);
    let mut closed = listing.clone();
    closed[1].closed = true;
    let gap = ShardLineage::open(&from, &closed, NOW).unwrap_err();
    assert!(
        gap.0
            .contains("whether it has read shard s, a closed shard that follows p"),
        "{gap:?}"
    );
    // The same if the first listing lacked `s`.
    let mut lineage =
        ShardLineage::open(&from, &list(&[("p", ""), ("t", "p"), ("d", "")]), NOW).unwrap();
    assert!(lineage.listed(&closed, NOW).is_err());
    assert!(lineage.late().is_empty());
    // `s` cannot have been forgotten if it is open, or if its parent ended in this process. Then it is only late.
    assert_eq!(
        late(&ShardLineage::open(&from, &listing, NOW).unwrap()),
        ["s"]
    );
    let mut lineage =
        ShardLineage::open(&known(&[("p", at(1))]), &list(&[("p", "")]), NOW).unwrap();
    lineage.end("p", NOW);
    let mut over = list(&[("p", ""), ("s", "p")]);
    over[1].closed = true;
    lineage.listed(&over, NOW).unwrap();
    assert_eq!(late(&lineage), ["s"]);
    // A shard that any lane still knows was not forgotten.
    let from = known(&[
        ("p", ShardProgress::Ended),
        ("s", ShardProgress::InSomeLanes),
        ("t", at(1)),
        ("d", at(1)),
    ]);
    assert_eq!(
        late(&ShardLineage::open(&from, &closed, NOW).unwrap()),
        ["s"]
    );
}

#[test]
fn shards_after_a_gap_are_not_started() {
    // `g` has ended. Its child `p` was listed only after `p` had ended, too, and `c` follows `p`. The other child,
    // `p2`, is being read.
    let from = known(&[("g", ShardProgress::Ended), ("p2", at(1))]);
    let mut lineage = ShardLineage::open(&from, &list(&[("g", ""), ("p2", "g")]), NOW).unwrap();
    let listing = list(&[("c", "p"), ("g", ""), ("p", "g"), ("p2", "g")]);
    for _ in 0..2 {
        let gap = lineage.listed(&listing, NOW).unwrap_err();
        assert!(
            gap.0
                .contains("whether it has read shard p, a closed shard that follows g"),
            "{gap:?}"
        );
        for (id, offset) in lineage.late() {
            lineage.announce(&id, offset);
        }
        assert_eq!(ready(&lineage), ["p2"]);
    }
}

#[test]
fn late_shard_is_dated_back_to_its_parents_end() {
    let mut lineage =
        ShardLineage::open(&known(&[("a", at(5))]), &list(&[("a", "")]), NOW).unwrap();
    lineage.end("a", 7);
    lineage
        .listed(&list(&[("a", ""), ("b", "a")]), 20_000)
        .unwrap();
    assert_eq!(lineage.late(), [("b".to_owned(), ShardOffset::begin(7))]);
    // If the parent ended in an earlier process, the time of its end is unknown.
    let now = 1_000_000;
    let from = known(&[("a", ShardProgress::Ended), ("b", at(1))]);
    let lineage =
        ShardLineage::open(&from, &list(&[("a", ""), ("b", "a"), ("x", "a")]), now).unwrap();
    assert_eq!(
        lineage.late(),
        [("x".to_owned(), ShardOffset::begin(now - OPEN))]
    );
}

#[test]
fn cyclic_listing_does_not_hang() {
    let listing = list(&[("a", "b"), ("b", "a"), ("c", "c")]);
    let mut lineage =
        ShardLineage::open(&known(&[("a", at(1))]), &listing[..2], NOW).unwrap_or_default();
    drop(lineage.listed(&listing, NOW));
    assert!(ready(&lineage).len() + leaves(&listing).len() <= 2 * listing.len());
}

#[test]
fn new_stream_starts_at_shards_without_children() {
    assert_eq!(
        leaves(&list(&[("a", ""), ("b", "a"), ("c", "a"), ("d", "")])),
        ["b", "c", "d"]
    );
    // A shard that has ended and has no child in the listing yet is read from its beginning.
    assert_eq!(leaves(&list(&[("a", "gone")])), ["a"]);
}

/// A random sequence of numbers. The same seed gives the same sequence everywhere.
struct Dice(u64);

impl Dice {
    fn below(&mut self, n: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % n.max(1) as u64).unwrap()
    }
}

/// A shard of the simulated stream: its parent, the number of its records, and whether it is open.
struct Shard {
    id: String,
    parent: Option<usize>,
    records: u64,
    open: bool,
}

struct World {
    shards: Vec<Shard>,
    dice: Dice,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            shards: Vec::new(),
            dice: Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
        };
        for _ in 0..=world.dice.below(3) {
            world.grow(None);
        }
        world
    }

    fn grow(&mut self, parent: Option<usize>) {
        let id = format!("shard-{:03}", self.shards.len());
        self.shards.push(Shard {
            id,
            parent,
            records: 0,
            open: true,
        });
    }

    fn step(&mut self) {
        let at = self.dice.below(self.shards.len());
        if !self.shards[at].open {
            return;
        }
        self.shards[at].records += self.dice.below(4) as u64;
        if self.dice.below(6) == 0 {
            self.shards[at].open = false;
            for _ in 0..=usize::from(self.dice.below(3) == 0) {
                self.grow(Some(at));
            }
        }
    }

    /// Returns a listing of the shards. Unless `right` is set, it may lack some of them.
    fn listing(&mut self, right: bool) -> Vec<ListedShard> {
        let mut all = Vec::new();
        for at in 0..self.shards.len() {
            if right || self.dice.below(5) > 0 {
                let shard = &self.shards[at];
                let parent = shard.parent.map(|parent| self.shards[parent].id.clone());
                all.push(ListedShard {
                    id: shard.id.clone(),
                    parent,
                    closed: !shard.open,
                });
            }
        }
        all
    }

    fn find(&self, id: &str) -> usize {
        self.shards.iter().position(|shard| shard.id == id).unwrap()
    }
}

/// What the reader sent, in order. Each entry is a shard with its position.
type Log = Vec<(String, ShardProgress)>;

/// Returns what all lanes have passed: the lowest position of each shard, or `InSomeLanes` if a lane does not know the
/// shard.
fn met(lanes: &[BTreeMap<String, ShardProgress>]) -> BTreeMap<String, ShardProgress> {
    let ids: BTreeSet<&String> = lanes.iter().flat_map(BTreeMap::keys).collect();
    let least = |id: &String| {
        let all = lanes.iter().map(|lane| lane.get(id));
        all.map(|known| match known {
            None | Some(ShardProgress::InSomeLanes) => (0, ShardProgress::InSomeLanes),
            Some(ShardProgress::At(offset)) => (1, ShardProgress::At(offset.clone())),
            Some(ShardProgress::Ended) => (2, ShardProgress::Ended),
        })
        .min_by(|(rank, known), (other, than)| {
            rank.cmp(other).then_with(|| match (known, than) {
                (ShardProgress::At(one), ShardProgress::At(two)) => one.cmp(two),
                _ => std::cmp::Ordering::Equal,
            })
        })
        .map(|(_, known)| known)
        .unwrap()
    };
    ids.into_iter().map(|id| (id.clone(), least(id))).collect()
}

/// Reads for `steps` steps, as the task does. Appends everything that it sends to `log`.
fn read(world: &mut World, lineage: &mut ShardLineage, log: &mut Log, steps: usize) {
    let mut drained: BTreeSet<String> = BTreeSet::new();
    for id in lineage.end_pending() {
        lineage.drained(&id);
        drained.insert(id);
    }
    for _ in 0..steps {
        world.step();
        for (id, _) in lineage.late() {
            log.push((id.clone(), at(0)));
            lineage.announce(&id, offset(0));
        }
        let ready: Vec<(String, ShardOffset)> = lineage
            .ready()
            .map(|(id, offset)| (id.to_owned(), offset.clone()))
            .collect();
        if !ready.is_empty() {
            let (id, from) = ready[world.dice.below(ready.len())].clone();
            let shard = &world.shards[world.find(&id)];
            let from: u64 = from.number().map_or(0, |number| number.parse().unwrap());
            let records = shard.records;
            let open = shard.open;
            let to = (from + world.dice.below(3) as u64).min(records);
            for number in from + 1..=to {
                log.push((id.clone(), at(number)));
            }
            lineage.moved(&id, &offset(to));
            if to == records && !open {
                lineage.drained(&id);
                drained.insert(id);
            }
        }
        if !drained.is_empty() && world.dice.below(2) == 0 {
            let wrong = world.listing(false);
            drop(lineage.listed(&wrong, NOW));
            // Look again when listings can no longer be wrong.
            let right = world.listing(true);
            lineage.listed(&right, NOW).unwrap();
            for id in std::mem::take(&mut drained) {
                for child in lineage
                    .children(&id)
                    .into_iter()
                    .filter(|id| lineage.is_found(id))
                    .collect::<Vec<_>>()
                {
                    log.push((child.clone(), at(0)));
                    lineage.announce(&child, offset(0));
                }
                log.push((id.clone(), ShardProgress::Ended));
                lineage.end(&id, NOW);
            }
        }
    }
}

#[test]
fn kills_never_break_shard_order_or_lose_records() {
    let gaps: usize = (0..200).map(|seed| killed(seed, false)).sum();
    assert_eq!(
        gaps, 0,
        "there must be no gap once listings are right again"
    );
}

/// Each shard that has ended in all lanes is forgotten at once, listed or not. New processes begin with wrong listings
/// that still have it. That may be a gap, which is reported, but no record is ever read twice or left out.
#[test]
#[ignore = "make test-long"]
fn forgotten_shards_are_never_read_again() {
    let gaps: usize = (0..400).map(|seed| killed(seed, true)).sum();
    assert!(gaps > 0, "at least one wrong listing must lead to a gap");
}

/// Kills the reader of a random stream at random moments, and checks what three lanes have received. Returns the number
/// of gaps.
fn killed(seed: u64, forgets: bool) -> usize {
    let mut gaps = 0;
    let mut world = World::new(seed);
    for _ in 0..world.dice.below(20) {
        world.step();
    }
    let right = world.listing(true);
    let begin: BTreeMap<String, ShardProgress> = leaves(&right)
        .into_iter()
        .map(|id| (id.to_owned(), at(0)))
        .collect();
    let first = world.shards.len();
    let mut lanes = vec![begin.clone(); 3];
    // What each lane has received, over all attempts.
    let mut taken: Vec<Log> = vec![Vec::new(); 3];
    for attempt in 0..12 {
        let from = met(&lanes);
        if forgets {
            let over = |id: &String| from.get(id) == Some(&ShardProgress::Ended);
            lanes
                .iter_mut()
                .for_each(|lane| lane.retain(|id, _| !over(id)));
        }
        let from = met(&lanes);
        let wrong = forgets
            .then(|| world.listing(false))
            .map(|wrong| ShardLineage::open(&from, &wrong, NOW));
        gaps += usize::from(matches!(wrong, Some(Err(_))));
        let mut lineage = match wrong {
            Some(Ok(lineage)) => lineage,
            _ => {
                let listing = world.listing(true);
                ShardLineage::open(&from, &listing, NOW)
                    .unwrap_or_else(|gap| panic!("seed {seed}: {gap:?}"))
            }
        };
        let mut log = Vec::new();
        let steps = if attempt == 11 {
            300
        } else {
            world.dice.below(60)
        };
        read(&mut world, &mut lineage, &mut log, steps);
        for (lane, taken) in lanes.iter_mut().zip(&mut taken) {
            // The process is killed: each lane has received a prefix of what was sent.
            let passed = if attempt == 11 {
                log.len()
            } else {
                world.dice.below(log.len() + 1)
            };
            for (id, known) in &log[..passed] {
                let old = lane.get(id).cloned();
                let further = match (&old, known) {
                    (Some(ShardProgress::Ended), _) => false,
                    (Some(ShardProgress::At(old)), ShardProgress::At(new)) => new > old,
                    _ => true,
                };
                if further {
                    lane.insert(id.clone(), known.clone());
                    taken.push((id.clone(), known.clone()));
                }
            }
        }
    }
    for taken in &taken {
        check(seed, &world, first, &begin, taken);
    }
    gaps
}

/// Checks each shard that had no child at the beginning, and each later shard: all its records arrived in order, after
/// those of its parent.
fn check(
    seed: u64,
    world: &World,
    first: usize,
    begin: &BTreeMap<String, ShardProgress>,
    taken: &Log,
) {
    let mut reached: BTreeMap<&str, u64> = BTreeMap::new();
    let mut ended: BTreeSet<&str> = BTreeSet::new();
    for (id, known) in taken {
        let shard = &world.shards[world.find(id)];
        match known {
            ShardProgress::Ended => drop(ended.insert(id)),
            ShardProgress::At(offset) => {
                let number: u64 = offset.number().map_or(0, |number| number.parse().unwrap());
                if number > 0 {
                    let parent = shard.parent.map(|parent| &world.shards[parent]);
                    let over = parent.is_none_or(|parent| {
                        ended.contains(parent.id.as_str())
                            || (world.find(&parent.id) < first && !begin.contains_key(&parent.id))
                    });
                    assert!(
                        over,
                        "seed {seed}: shard {id} must not begin before its parent has ended"
                    );
                    let before = reached.insert(id, number).unwrap_or(0);
                    assert_eq!(number, before + 1, "seed {seed}: {id}");
                }
            }
            ShardProgress::InSomeLanes => unreachable!(),
        }
    }
    for (at, shard) in world.shards.iter().enumerate() {
        if at < first && !begin.contains_key(&shard.id) {
            continue;
        }
        let got = reached.get(shard.id.as_str()).copied().unwrap_or(0);
        // The last records may not have been read.
        let whole = !ended.contains(shard.id.as_str()) || got == shard.records;
        assert!(
            whole,
            "seed {seed}: {} must not end after {got} of {} records",
            shard.id, shard.records
        );
    }
    let ends = ended.len();
    assert!(seed > 0 || ends > 0, "at least one shard must end");
}
