//! Draws the faults of a seed (swarm testing): some never happen, others are anything from rare to constant.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use driftless_testkit::memory::{CallOutcome, FaultPlan, FaultPoint};

use crate::rng::Rng;

const SITES: [FaultPoint; 12] = [
    FaultPoint::Head,
    FaultPoint::SnapshotPosition,
    FaultPoint::Tail,
    FaultPoint::Next,
    FaultPoint::Release,
    FaultPoint::Scan,
    FaultPoint::Get,
    FaultPoint::Inspect,
    FaultPoint::Claim,
    FaultPoint::Keepalive,
    FaultPoint::Stage,
    FaultPoint::Commit,
];

/// How often each fault happens at one call site, per thousand calls.
#[derive(Clone, Copy, Debug, Default)]
struct FaultWeights {
    slow: usize,
    hold: usize,
    reject: usize,
    answer_lost: usize,
    late: usize,
}

/// Random faults, until they are switched off.
#[derive(Clone)]
pub struct SwarmFaults {
    rng: Rng,
    weights: BTreeMap<FaultPoint, FaultWeights>,
    on: Arc<AtomicBool>,
}

impl SwarmFaults {
    pub fn new(rng: &mut Rng, on: &Arc<AtomicBool>) -> Self {
        let calm = rng.chance(150);
        let mut weight = |wild: &[usize]| {
            if calm || rng.coin() {
                0
            } else {
                rng.pick(wild)
            }
        };
        let weights = SITES
            .into_iter()
            .map(|site| {
                let commit = site == FaultPoint::Commit;
                let weights = FaultWeights {
                    slow: weight(&[20, 200, 600]),
                    hold: weight(&[2, 10, 30]),
                    reject: weight(if commit { &[10, 60, 250] } else { &[5, 20, 80] }),
                    answer_lost: weight(&[10, 60, 200]),
                    late: if commit { weight(&[20, 100, 300]) } else { 0 },
                };
                (site, weights)
            })
            .collect();
        Self {
            rng: rng.fork(),
            weights,
            on: Arc::clone(on),
        }
    }
}

impl FaultPlan for SwarmFaults {
    fn draw(&mut self, site: FaultPoint) -> CallOutcome {
        if !self.on.load(Ordering::Relaxed) {
            return CallOutcome::Go;
        }
        let weights = self.weights[&site];
        let mut draw = self.rng.below(1000);
        let polls = 1 + self.rng.below(6) as u32;
        let outcomes = [
            (weights.slow, CallOutcome::Slow(polls)),
            (weights.hold, CallOutcome::Hold),
            (weights.reject, CallOutcome::Reject),
            (weights.answer_lost, CallOutcome::AnswerLost),
            (weights.late, CallOutcome::Late),
        ];
        for (weight, outcome) in outcomes {
            if draw < weight {
                return outcome;
            }
            draw -= weight;
        }
        CallOutcome::Go
    }
}
