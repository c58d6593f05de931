//! What must hold in every state. The machines are alike, so most properties ask only the first.

use driftless_lifecycle::{
    AdvisedCommand, ConfiguredSite, LifecycleCommand, Refusal, TransitionAction,
};
use stateright::Property;

use crate::SearchBounds;
use crate::interned::Interned;
use crate::world::{
    BackendContent, MACHINES, ModelState, ModelStep, OperatorRequest, SafetyViolation,
    failback_with_damage, operator_requests, plain, promote, restore,
};

pub fn all(bounds: &SearchBounds) -> Vec<Property<SearchBounds>> {
    let mut all = vec![
        Property::<SearchBounds>::always("no write to a primary", |_, world| {
            world.violation != Some(SafetyViolation::WriteToPrimary)
        }),
        Property::<SearchBounds>::always("nothing unjudged passes a hold", |_, world| {
            world.violation != Some(SafetyViolation::Unjudged)
        }),
        Property::always(
            "two gates are open only if one cannot know of the other",
            two_gates_are_explained,
        ),
        Property::always(
            "a gate opens only on whole items",
            gates_open_on_whole_items,
        ),
        Property::always("a backup reads the primary", backup_reads_the_primary),
        Property::always("each command can be repeated", commands_can_be_repeated),
        Property::always("the advice leads to a protected cluster", has_no_dead_end),
        Property::<SearchBounds>::sometimes("sometimes all timelines are used", |bounds, world| {
            world.committed.len() == usize::from(bounds.timelines)
        }),
    ];

    // Without such states, the properties above would be empty.
    if bounds.timelines > 1 && (bounds.faults > 0 || bounds.operators > 1) {
        all.push(Property::<SearchBounds>::sometimes(
            "sometimes the brain splits",
            |_, world| {
                world
                    .ask(0, plain(LifecycleCommand::Run))
                    .is_err_and(|refusal| *refusal == Refusal::SplitBrain)
            },
        ));
    }
    if bounds.disasters > 1 {
        all.push(Property::<SearchBounds>::sometimes(
            "sometimes a hold follows an acceptance",
            |_, world| {
                world
                    .sites
                    .dst
                    .pending_hold()
                    .is_some_and(|hold| !hold.earlier.is_empty())
            },
        ));
    }
    all
}

/// Each gate may or may not reach the other site.
fn two_gates_are_explained(_: &SearchBounds, world: &ModelState) -> bool {
    let open_gates = |site: ConfiguredSite, machine: usize| {
        [None, Some(site.other())]
            .into_iter()
            .filter_map(move |silent| {
                let mut view = world.clone();
                view.silent = silent;
                let plan = view
                    .ask(machine, plain(LifecycleCommand::Gate(site)))
                    .ok()?;
                Some((view, plan.current))
            })
    };

    let [first, second] = MACHINES;
    open_gates(ConfiguredSite::Src, first).all(|(at_src, of_src)| {
        open_gates(ConfiguredSite::Dst, second).all(|(at_dst, of_dst)| {
            !at_src.can_know(first, &of_dst.timeline) || !at_dst.can_know(second, &of_src.timeline)
        })
    })
}

fn gates_open_on_whole_items(_: &SearchBounds, world: &ModelState) -> bool {
    ConfiguredSite::BOTH.into_iter().all(|site| {
        world.sites[site].items == BackendContent::Whole
            || world.ask(0, plain(LifecycleCommand::Gate(site))).is_err()
    })
}

fn backup_reads_the_primary(_: &SearchBounds, world: &ModelState) -> bool {
    let Ok(plan) = world.ask(0, plain(LifecycleCommand::Backup)) else {
        return true;
    };
    matches!(plan.actions[..], [(TransitionAction::Protect(site), _)] if !world.is_primary_for(0, site.other()))
}

/// Runs a command to its end. Returns false if the program's own checks refuse it.
fn run(world: &mut ModelState, request: OperatorRequest) -> Result<bool, Interned<Refusal>> {
    let has_started = world.start(0, request)?;
    while world.machines[0].process.is_some() {
        world.act(0);
    }
    Ok(has_started)
}

/// A command that died after any action, or has finished, succeeds again and leaves the same roles.
fn commands_can_be_repeated(bounds: &SearchBounds, world: &ModelState) -> bool {
    if world.processes().next().is_some() {
        return true;
    }

    operator_requests(bounds).into_iter().all(|request| {
        let outcome = |world: &ModelState| {
            let gates = ConfiguredSite::BOTH
                .map(|site| world.ask(0, plain(LifecycleCommand::Gate(site))).is_ok());
            let replicas = ConfiguredSite::BOTH
                .map(|site| world.ask(0, plain(LifecycleCommand::Follow(site))).is_ok());
            // Each restore begins a timeline.
            let is_restore = matches!(request.0, LifecycleCommand::Restore { .. });
            (
                gates,
                replicas,
                (!is_restore).then_some(world.committed.len()),
            )
        };

        let mut undisturbed = world.clone();
        if run(&mut undisturbed, request) != Ok(true) {
            return true;
        }

        let mut first = world.clone();
        first.take(ModelStep::Start(0, request));
        while first.machines[0].process.is_some() {
            first.act(0);

            let mut again = first.clone();
            again.take(ModelStep::Crash(0));
            if run(&mut again, request) != Ok(true) || outcome(&again) != outcome(&undisturbed) {
                return false;
            }
        }
        true
    })
}

/// P17. Once both sites answer, and one has whole items, an operator needs only what we print.
fn has_no_dead_end(_: &SearchBounds, world: &ModelState) -> bool {
    let has_good_copy = ConfiguredSite::BOTH
        .iter()
        .any(|site| world.sites[*site].items == BackendContent::Whole);
    let is_at_rest = world.silent.is_none() && world.processes().next().is_none();
    !(has_good_copy && is_at_rest) || can_be_protected(world.clone(), 5)
}

fn can_be_protected(mut world: ModelState, commands: u8) -> bool {
    complaint(&mut world).is_none_or(|refusal| advice_helps(&world, &refusal, commands))
}

fn advice_helps(world: &ModelState, refusal: &Refusal, commands: u8) -> bool {
    let is_restoring = matches!(refusal, Refusal::Restoring(..));
    // Without `--to`, `promote` means the replica, which after a failback may be `src`.
    let replica = world
        .ask(0, plain(LifecycleCommand::Capture))
        .map_or(ConfiguredSite::Dst, |plan| {
            plan.current.primary.site.other()
        });

    commands > 0
        && refusal.advice().into_iter().any(|advice| {
            let request = match advice {
                AdvisedCommand::Promote => promote(replica, None, false),
                AdvisedCommand::PromoteSite(site) => promote(site, None, false),
                AdvisedCommand::PromoteBeforeDamage(at) => promote(replica, at, false),
                AdvisedCommand::PromoteWithDamage(at) => promote(replica, Some(at), true),
                AdvisedCommand::Failback => plain(LifecycleCommand::Failback),
                AdvisedCommand::FailbackWithDamage => failback_with_damage(),
                AdvisedCommand::Resume => plain(LifecycleCommand::Resume),
                // Only an earlier restore shows that there is a history.
                AdvisedCommand::Restore(site, _) if is_restoring => restore(site),
                AdvisedCommand::Restore(..) => return false,
            };
            let mut next = world.clone();
            match run(&mut next, request) {
                Ok(has_run) => has_run && can_be_protected(next, commands - 1),
                Err(refusal) => advice_helps(world, &refusal, commands - 1),
            }
        })
}

/// Starts `run`, and returns what keeps the cluster from being protected.
fn complaint(world: &mut ModelState) -> Option<Refusal> {
    let mut primary = ConfiguredSite::Src;
    let checked = run(world, plain(LifecycleCommand::Run)).and_then(|_| {
        primary = world
            .ask(0, plain(LifecycleCommand::Backup))?
            .current
            .primary
            .site;
        world.ask(0, plain(LifecycleCommand::Gate(primary)))?;
        world.ask(0, plain(LifecycleCommand::Copy(primary.other())))
    });
    if let Err(refusal) = checked {
        return Some(Refusal::clone(&refusal));
    }

    let replica = world.sites[primary.other()];
    match replica.pending_hold() {
        Some(hold) => Some(Refusal::Held(Box::new((*hold).clone()))),
        None => {
            (replica.items != BackendContent::Whole).then_some(Refusal::NoReplica(primary.other()))
        }
    }
}
