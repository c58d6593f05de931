//! Decides when a change of the verdict is worth a person's attention. Pure.
//!
//! A concern is *firing* once it has been seen for one period in all, and until it has been gone for two. So a hiccup is
//! never announced, and a trouble that comes and goes is announced once.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::verdict::{ConcernKind, ProtectionConcern, ProtectionLevel, ProtectionVerdict};

/// Turns a verdict for each tick into the few that are announced.
pub(crate) struct VerdictDebouncer {
    period: Duration,
    concerns: BTreeMap<(String, ConcernKind, ProtectionLevel), ConcernObservation>,
    /// What the receiver believes, as far as this process knows.
    announced: Option<ProtectionLevel>,
    /// Since when it has all been another process's to report.
    delegated_since: Option<Duration>,
    last_tick: Duration,
}

struct ConcernObservation {
    latest: ProtectionConcern,
    last_seen: Duration,
    total: Duration,
    is_announced: bool,
}

impl VerdictDebouncer {
    /// `announced` is the last level that an earlier process of this machine has sent.
    pub(crate) fn new(period: Duration, announced: Option<ProtectionLevel>) -> Self {
        Self {
            period,
            concerns: BTreeMap::new(),
            announced,
            delegated_since: None,
            last_tick: Duration::ZERO,
        }
    }

    /// Whether a concern is firing, even if it is absent just now.
    pub(crate) fn is_firing(&self) -> bool {
        self.concerns.values().any(|one| one.total >= self.period)
    }

    /// Whether another process has spoken for the cluster since the last announcement.
    pub(crate) fn is_superseded(&self) -> bool {
        self.announced.is_none()
    }

    /// Takes the verdict at the time `now` since the start. Returns the one to announce, if any.
    pub(crate) fn step(
        &mut self,
        verdict: &ProtectionVerdict,
        now: Duration,
    ) -> Option<ProtectionVerdict> {
        self.note(verdict, now);

        let mut firing: Vec<_> = self
            .concerns
            .values_mut()
            .filter(|one| one.total >= self.period)
            .collect();
        firing.sort_by_key(|one| std::cmp::Reverse(one.latest.level));
        let Some(level) = firing.first().map(|worst| worst.latest.level) else {
            return self.all_clear(verdict, now);
        };

        let is_news = self.announced != Some(level) || firing.iter().any(|one| !one.is_announced);
        // What has gone since is not told as if it were there.
        let is_present = firing
            .iter()
            .any(|one| one.last_seen == now && one.latest.level == level);
        if !is_news || !is_present {
            return None;
        }

        firing.iter_mut().for_each(|one| one.is_announced = true);
        self.announced = Some(level);
        let present = firing.iter().filter(|one| one.last_seen == now);
        Some(ProtectionVerdict {
            level,
            reasons: present.map(|one| one.latest.clone()).collect(),
            ..verdict.clone()
        })
    }

    fn note(&mut self, verdict: &ProtectionVerdict, now: Duration) {
        // A process that was frozen has seen nothing meanwhile.
        let watched = (now - self.last_tick).min(self.period / 2);
        self.last_tick = now;
        self.delegated_since = verdict
            .is_delegated
            .then(|| self.delegated_since.unwrap_or(now));

        for concern in verdict.reasons.iter().filter(|_| !verdict.is_delegated) {
            let key = (concern.pipeline.clone(), concern.kind, concern.level);
            let sighting = self
                .concerns
                .entry(key)
                .or_insert_with(|| ConcernObservation {
                    latest: concern.clone(),
                    last_seen: now,
                    total: Duration::ZERO,
                    is_announced: false,
                });
            sighting.latest.clone_from(concern);
            sighting.last_seen = now;
            sighting.total += watched;
        }

        self.concerns
            .retain(|_, one| now - one.last_seen < 2 * self.period);
    }

    fn all_clear(
        &mut self,
        verdict: &ProtectionVerdict,
        now: Duration,
    ) -> Option<ProtectionVerdict> {
        if self
            .delegated_since
            .is_some_and(|since| now - since >= self.period)
        {
            self.announced = None;
        }

        let is_news = verdict.level == ProtectionLevel::Protected
            && self.announced != Some(ProtectionLevel::Protected);
        is_news.then(|| {
            self.announced = Some(ProtectionLevel::Protected);
            verdict.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ProtectionLevel::{Degraded, Protected, Unknown, Unprotected};

    /// Plays a verdict for each second, and returns the announcements with their seconds. The period is three.
    ///
    /// `.` is protected, `b` behind, `h` held, `s` stopped without a backup, and `p` passive.
    fn play(announced: Option<ProtectionLevel>, story: &str) -> Vec<(usize, ProtectionLevel)> {
        let mut debouncer = VerdictDebouncer::new(Duration::from_secs(3), announced);
        let step = |(second, sign)| {
            let (level, kind) = match sign {
                'b' => (Degraded, Some(ConcernKind::ReplicaBehind)),
                'h' => (Degraded, Some(ConcernKind::Held)),
                's' => (Unprotected, Some(ConcernKind::Stopped)),
                'p' => (Unknown, None),
                _ => (Protected, None),
            };
            let concern = |kind| ProtectionConcern {
                pipeline: "state".into(),
                kind,
                level,
                what: String::new(),
                detail: String::new(),
                remedies: Vec::new(),
            };
            let verdict = ProtectionVerdict {
                level,
                reasons: Vec::from_iter(kind.map(concern)),
                recovery: None,
                other_hosts: Vec::new(),
                is_delegated: sign == 'p',
            };
            let told = debouncer.step(&verdict, Duration::from_secs(second as u64));
            told.map(|verdict| (second, verdict.level))
        };
        (1..).zip(story.chars()).filter_map(step).collect()
    }

    #[test]
    fn a_restart_and_a_hiccup_are_not_announced() {
        assert_eq!(play(Some(Protected), "ss.......bb......."), []);
    }

    #[test]
    fn a_first_start_and_a_restart_that_has_helped_are_announced() {
        assert_eq!(play(None, "s.."), [(2, Protected)]);
        assert_eq!(play(Some(Degraded), "s.."), [(2, Protected)]);
    }

    #[test]
    fn a_trouble_that_comes_and_goes_is_announced_once() {
        assert_eq!(
            play(Some(Protected), "b..b..b..b..b........"),
            [(7, Degraded), (19, Protected)]
        );
    }

    #[test]
    fn troubles_that_take_turns_are_announced() {
        assert_eq!(
            play(Some(Protected), "bsbsbsbsbsbs"),
            [(5, Degraded), (6, Unprotected)]
        );
    }

    #[test]
    fn a_new_reason_is_announced_at_the_same_level() {
        assert_eq!(
            play(Some(Protected), "bbbbhhhhhhhhhhhh"),
            [(3, Degraded), (7, Degraded)]
        );
    }

    #[test]
    fn a_passive_process_is_silent_until_it_takes_over() {
        assert_eq!(play(Some(Protected), "pppppp.."), [(7, Protected)]);
    }
}
