//! What must hold for every command in every state, and what must happen in some.
//!
//! A property compares the state that a command really gets with what has really happened. `knowable.rs` lists the
//! cases in which no evidence can show a violation.

use std::cell::RefCell;
use std::collections::HashSet;

use driftless_lifecycle::AdvisedCommand;
use driftless_lifecycle::recovery_point::{
    RecoveryAdvice, RecoveryCopy, RecoveryObstacle, RecoveryOverrides, RecoveryRisk,
    RecoveryTarget, Wanted,
};
use stateright::Property;

use crate::history::{ModelTime, NumberSet};
use crate::knowable::{is_known_good, knowable_damage, known_states};
use crate::witnesses::{CommandView, ModelCommand, PROMOTION, RecoveredState};
use crate::world::{Circumstances, ModelState, SearchBounds};

/// Describes how one command violates a property.
type ViolationFinder = fn(CommandView<'_>) -> Option<String>;

const INVARIANTS: [(&str, ViolationFinder); 4] = [
    ("no chosen state has unaccepted damage", find_damage),
    ("a newer good state is named", find_unnamed_newer_state),
    ("promote and restore agree", find_disagreement),
    ("all advice leads on", find_bad_advice),
];

thread_local! {
    /// The invariants that were checked, each with what the commands saw. Many states look the same to them.
    static CHECKED: RefCell<HashSet<(usize, ModelState, Circumstances)>> = RefCell::default();
}

pub fn all(bounds: &SearchBounds) -> Vec<Property<SearchBounds>> {
    fn holds<const INDEX: usize>(_: &SearchBounds, world: &ModelState) -> bool {
        let mut all = circumstances(world);
        all.all(|mut circumstances| {
            let seen = world.seen_in(circumstances);
            circumstances.machine = 0;
            let key = (INDEX, seen, circumstances);
            let is_known = CHECKED.with_borrow_mut(|checked| !checked.insert(key));
            is_known
                || commands_in(&seen, circumstances).all(|view| INVARIANTS[INDEX].1(view).is_none())
        })
    }

    let mut all = vec![
        Property::always(INVARIANTS[0].0, holds::<0>),
        Property::always(INVARIANTS[1].0, holds::<1>),
        Property::always(INVARIANTS[2].0, holds::<2>),
        Property::always(INVARIANTS[3].0, holds::<3>),
        Property::sometimes("damage is left out", |_, world| {
            recovers(world, |got| got.chosen.left_out.is_some() && got.state > 0)
        }),
        Property::sometimes("accepted damage is kept", |_, world: &ModelState| {
            recovers(world, |got| world.accepted.contains(got.state))
        }),
        Property::sometimes("a superseded journal is refused", |_, world| {
            refuses(world, |why| matches!(why, RecoveryObstacle::Outrun(_)))
        }),
        Property::sometimes("a journal begins after the damage", |_, world| {
            refuses(world, |why| {
                matches!(why, RecoveryObstacle::DamageBeforeJournal(_))
            })
        }),
    ];
    if bounds.has_backup {
        all.push(Property::sometimes("a newer copy is named", |_, world| {
            recovers(world, |got| {
                matches!(got.chosen.at_risk, Some(RecoveryRisk::NewerCopy(..)))
            })
        }));
    }
    if bounds.has_replica {
        all.extend([
            Property::sometimes("a promotion is too late", |_, world| {
                refuses(world, |why| {
                    matches!(why, RecoveryObstacle::AfterDamage(..))
                })
            }),
            Property::sometimes("both commands undo the same damage", |_, world| {
                let mut pairs = commands(world).filter_map(run_both_commands);
                pairs.any(|both| both.iter().all(|got| got.chosen.left_out.is_some()))
            }),
        ]);
    } else {
        all.push(Property::sometimes(
            "a wrong clock dates the last good state",
            |_, world| {
                recovers(world, |got| {
                    let at = got.chosen.at.map(ModelTime::from);
                    at.is_some_and(ModelTime::is_in_future)
                })
            },
        ));
    }
    all
}

/// Returns the command that violates the property `name` in `world`, if that is an invariant.
pub fn explain(name: &str, world: &ModelState) -> Option<String> {
    let (_, find) = INVARIANTS.iter().find(|(known, _)| *known == name)?;
    commands(world).find_map(|view| Some(format!("{:?}\n{}", view.command, find(view)?)))
}

fn circumstances(world: &ModelState) -> impl Iterator<Item = Circumstances> {
    let all = (0..8).map(|bits: usize| Circumstances {
        machine: bits & 1,
        reaches_replica: bits & 2 == 0,
        reaches_bucket: bits & 4 == 0,
    });
    all.filter(|one| world.replica.is_some() || !one.reaches_replica)
        .filter(|one| world.backup.is_some() || !one.reaches_bucket)
}

/// Returns each command that asks for the last good state, in all circumstances.
fn commands(world: &ModelState) -> impl Iterator<Item = CommandView<'_>> {
    circumstances(world).flat_map(|circumstances| commands_in(world, circumstances))
}

fn commands_in(
    world: &ModelState,
    circumstances: Circumstances,
) -> impl Iterator<Item = CommandView<'_>> {
    let targets = [
        RecoveryTarget::Site,
        RecoveryTarget::Copy { is_cluster: true },
        RecoveryTarget::Copy { is_cluster: false },
        PROMOTION,
    ];
    let all = targets.into_iter().flat_map(move |target| {
        [false, true].map(|has_identity| ModelCommand {
            circumstances,
            has_identity,
            wanted: Wanted::LastGood,
            target,
            overrides: RecoveryOverrides::default(),
        })
    });
    all.filter(|command| world.backup.is_some() || !command.has_identity)
        .filter(|command| command.circumstances.reaches_replica || command.target != PROMOTION)
        .map(|command| CommandView { world, command })
}

/// Returns the command of `view`, and the same one with `--at` for each state of the source.
fn with_each_time(view: CommandView<'_>) -> impl Iterator<Item = CommandView<'_>> {
    let times = (0..=view.world.now).map(|state| Wanted::At(ModelTime::during(state).into()));
    let all = [view.command.wanted].into_iter().chain(times);
    all.map(move |wanted| {
        let mut changed = view;
        changed.command.wanted = wanted;
        changed
    })
}

fn recovers(world: &ModelState, is_example: impl Fn(&RecoveredState) -> bool) -> bool {
    commands(world).any(|view| view.run().is_ok_and(|got| is_example(&got)))
}

fn refuses(world: &ModelState, is_example: fn(&RecoveryObstacle) -> bool) -> bool {
    let mut all = commands(world).flat_map(with_each_time);
    all.any(|view| view.run().is_err_and(|why| is_example(&why.obstacle)))
}

/// `restore --at` takes the time that the operator names. `promote --at` needs a consent for its damage.
fn find_damage(view: CommandView<'_>) -> Option<String> {
    let mut judged = with_each_time(view)
        .filter(|view| view.is_promotion() || view.command.wanted == Wanted::LastGood);
    judged.find_map(|view| {
        let got = view.run().ok()?;
        let wanted = view.command.wanted;
        (!knowable_damage(view, &got).is_empty()).then(|| format!("{wanted:?} gives {got:?}"))
    })
}

fn find_unnamed_newer_state(view: CommandView<'_>) -> Option<String> {
    let got = view.run().ok()?;
    // A promotion that rewinds nothing first catches up, and then compares the replica with the backup itself.
    if got.chosen.from == RecoveryCopy::Replica {
        return None;
    }
    if let Some(RecoveryRisk::NewerCopy(..)) = got.chosen.at_risk {
        return None;
    }

    let mut all = known_states(view).filter(|(_, state)| *state > got.state);
    let (copy, state) = all.find(|(_, state)| is_known_good(view, *state))?;
    Some(format!("the {copy:?} has state {state}, but {got:?}"))
}

/// Runs the promotion of `view` and a restore in place, on the machine that has brought the replica up to date.
fn run_both_commands(view: CommandView<'_>) -> Option<[RecoveredState; 2]> {
    let (replica, journal) = (view.replica()?, view.world.live_journal()?);
    let is_up_to_date = view.machine().replica == Some(replica)
        && view.command.circumstances.machine == view.world.active
        && (replica.hold.is_some() || replica.applied == journal.last());
    if !(view.is_promotion() && is_up_to_date) {
        return None;
    }

    let mut restore = view;
    restore.command.target = RecoveryTarget::Site;
    Some([view.run().ok()?, restore.run().ok()?])
}

/// Both get the same state, unless the one with the older state names a risk, or cannot know that the other is good.
fn find_disagreement(view: CommandView<'_>) -> Option<String> {
    let [promoted, restored] = run_both_commands(view)?;
    let is_explained = if promoted.state < restored.state {
        // The promotion compares the replica as it is with the backup, and refuses it if that is newer.
        let is_compared = promoted.chosen.from == RecoveryCopy::Replica
            && restored.chosen.from == RecoveryCopy::Backup;
        promoted.chosen.at_risk.is_some() || is_compared
    } else {
        let mut restore = view;
        restore.command.target = RecoveryTarget::Site;
        let is_in_doubt = promoted.chosen.from == RecoveryCopy::Replica
            && !is_known_good(restore, promoted.state);
        promoted.state == restored.state || restored.chosen.at_risk.is_some() || is_in_doubt
    };
    (!is_explained).then(|| format!("promote gives {promoted:?}\nrestore gives {restored:?}"))
}

/// How following a chain of advice has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AdviceOutcome {
    DeadEnd,
    /// It has led to a history that is unreachable, or that has nothing as early as the wanted time. Only reading that
    /// history could show this.
    NoData,
    Recovered,
}

fn find_bad_advice(view: CommandView<'_>) -> Option<String> {
    with_each_time(view).find_map(|view| {
        // An operator who names a time for a restore has asked for the damage before it.
        let allowed = match view.command.wanted {
            Wanted::At(time) if !view.is_promotion() => {
                NumberSet::up_to(ModelTime::from(time).state())
            }
            _ => NumberSet::default(),
        };
        let error = follow_advice(view, allowed, 0).err()?;
        Some(format!("{:?}: {error}", view.command.wanted))
    })
}

/// Runs the command, and then each one that it advises. Fails if any advice is a dead end, or leads to other damage
/// than the `allowed` one.
fn follow_advice(
    view: CommandView<'_>,
    allowed: NumberSet,
    depth: usize,
) -> Result<AdviceOutcome, String> {
    const MAX_DEPTH: usize = 4;

    let (mut outcome, all_advice) = match view.run() {
        Ok(got) if depth > 0 && !knowable_damage(view, &got).without(allowed).is_empty() => {
            return Err(format!("damage in {got:?}"));
        }
        Ok(got) => match got.chosen.at_risk {
            Some(RecoveryRisk::NotRewound(Some(advice))) => {
                (AdviceOutcome::Recovered, vec![advice])
            }
            _ => return Ok(AdviceOutcome::Recovered),
        },
        Err(refusal) if depth == MAX_DEPTH => return Err(format!("no end: {refusal:?}")),
        Err(refusal) => match refusal.obstacle {
            RecoveryObstacle::Lacks(..) | RecoveryObstacle::Unreadable(_) => {
                (AdviceOutcome::NoData, refusal.advice)
            }
            // Its text names the machine on which to restore.
            RecoveryObstacle::Outrun(_) if refusal.advice.is_empty() => {
                return Ok(AdviceOutcome::NoData);
            }
            _ => (AdviceOutcome::DeadEnd, refusal.advice),
        },
    };

    for advice in all_advice {
        let Some((next, has_damage)) = apply_advice(view, advice) else {
            continue;
        };
        let allowed = if has_damage {
            view.world.damage
        } else {
            allowed
        };
        let reached = follow_advice(next, allowed, depth + 1);
        let reached = reached.map_err(|error| format!("{advice:?}, then {error}"))?;
        // Without the identity, no evidence shows which states the backup has.
        let is_locked = view.world.backup.is_some() && !view.command.has_identity;
        if reached == AdviceOutcome::NoData && !is_locked {
            return Err(format!("{advice:?} names a state that no history has"));
        }
        outcome = outcome.max(reached);
    }
    if outcome == AdviceOutcome::DeadEnd {
        return Err(format!("a dead end: {:?}", view.run()));
    }
    Ok(outcome)
}

/// Returns the advised command, and whether the advice says that its state has damage. Returns `None` if the advice is
/// only to look at something.
fn apply_advice(
    mut view: CommandView<'_>,
    advice: RecoveryAdvice,
) -> Option<(CommandView<'_>, bool)> {
    let command = &mut view.command;
    match advice {
        RecoveryAdvice::ReadBackup => command.has_identity = true,
        RecoveryAdvice::TakeEarlierTime(time) => command.wanted = Wanted::At(time),
        RecoveryAdvice::TakeEnd => command.wanted = Wanted::End,
        RecoveryAdvice::TakeExactState => command.overrides.exact = true,
        RecoveryAdvice::FailOver => command.target = PROMOTION,
        RecoveryAdvice::Run(AdvisedCommand::PromoteBeforeDamage(time)) => {
            command.wanted = time.map_or(Wanted::LastGood, Wanted::At);
        }
        RecoveryAdvice::TakeFirstBackedUp(time)
        | RecoveryAdvice::Run(AdvisedCommand::PromoteWithDamage(time)) => {
            command.wanted = Wanted::At(time);
            command.overrides.accept_damage = true;
        }
        RecoveryAdvice::Run(other) => unreachable!("{other} is no recovery"),
        RecoveryAdvice::FindTime | RecoveryAdvice::SeeStatus => return None,
    }
    let has_damage = command.wanted == Wanted::End || command.overrides.accept_damage;
    Some((view, has_damage))
}
