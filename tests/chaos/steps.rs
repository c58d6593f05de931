//! The steps of a sequence, their text, and the sequence of a seed.
//!
//! A step names a site by its role, and is skipped where it makes no sense. So every list of steps can run, which
//! shrinking needs.

use driftless_testkit::random::SplitMix;

use std::fmt;

use crate::backend::BackendKind;
use crate::cluster::CriticalClass;
use crate::machine::CrashPoint;
use crate::site::SiteOutage;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetRole {
    Primary,
    Replica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisasterKind {
    /// All items of one class are deleted.
    Purge(CriticalClass),
    /// All items are deleted.
    Wipe,
    /// All items are overwritten.
    Garble,
    /// The backend is replaced by its last dump, with the records of driftless.
    RollBack,
    /// The backend is deleted, with the records of driftless.
    Lose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromoteOption {
    Plain,
    SourceLost,
    /// `--at` a moment at which the cluster was protected.
    Earlier,
    /// `--at` this moment, even after a disaster. If no brake holds that, from a snapshot on demand.
    Now,
}

/// Why a replica is older than the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaLag {
    Away,
    /// Also, no process has seen the last write: a new pod has it in its snapshot.
    AwayBetweenPods,
    OldCopy,
}

/// An auth server that has written to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StrayServer {
    Running,
    /// Its heartbeat is gone.
    Stopped,
}

/// Where and how the operator restores a cluster whose machine is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// With `--to src`, on a host of another name.
    NewHost,
    /// The same, but with the URI of the old path, if the backend is SQLite.
    NewHostByUri,
    /// With `--to src`, on a host of the old name.
    SameHostName,
}

/// The clock of the machine on which `backup` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineClock {
    Right,
    Ahead,
    Behind,
}

impl MachineClock {
    pub fn error_days(self) -> i64 {
        match self {
            Self::Right => 0,
            Self::Ahead => 30,
            Self::Behind => -30,
        }
    }
}

/// What happens to a server in an ordinary month.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutineEvent {
    /// PostgreSQL stops, and its standby takes over. The one member of etcd restarts.
    Switchover,
    /// A copy of the server gets its name, and the old one keeps its connections.
    MoveName,
    /// The same with a base backup that is simply started, and so keeps its timeline.
    MoveToBaseBackup,
    /// The pooler leads to a copy of the server some time before the server's own name does.
    MovePoolerFirst,
    RestartPooler,
    RotatePassword,
    RotateCertificates,
    Throttle,
    /// The server refuses driftless for a moment.
    Refuse,
}

impl RoutineEvent {
    pub fn name(self) -> &'static str {
        match self {
            Self::Switchover => "switch-over",
            Self::MoveName => "move-name",
            Self::MoveToBaseBackup => "move-to-base-backup",
            Self::MovePoolerFirst => "move-pooler-first",
            Self::RestartPooler => "restart-pooler",
            Self::RotatePassword => "rotate-password",
            Self::RotateCertificates => "rotate-certificates",
            Self::Throttle => "throttle",
            Self::Refuse => "refuse",
        }
    }

    pub fn is_move(self) -> bool {
        matches!(
            self,
            Self::MoveName | Self::MoveToBaseBackup | Self::MovePoolerFirst
        )
    }

    /// Returns the steps that can befall this `backend`.
    fn steps(role: TargetRole, backend: BackendKind) -> Vec<ChaosStep> {
        let common = [
            Self::MoveName,
            Self::RotatePassword,
            Self::Throttle,
            Self::Refuse,
        ];
        let own: &[Self] = match backend {
            BackendKind::Sqlite => return Vec::new(),
            BackendKind::Postgresql => &[
                Self::Switchover,
                Self::MoveToBaseBackup,
                Self::MovePoolerFirst,
                Self::RestartPooler,
            ],
            BackendKind::Etcd => &[Self::Switchover, Self::RotateCertificates],
            BackendKind::Dynamodb => &[],
        };
        common
            .iter()
            .chain(own)
            .map(|event| ChaosStep::Routine(role, *event))
            .collect()
    }

    fn of_both([src, dst]: [BackendKind; 2]) -> Vec<ChaosStep> {
        [
            Self::steps(TargetRole::Primary, src),
            Self::steps(TargetRole::Replica, dst),
        ]
        .concat()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChaosStep {
    /// A sequence with one of these has no other steps but `Protect`, which then only waits.
    Routine(TargetRole, RoutineEvent),
    /// The cluster does some ordinary work.
    Write,
    /// Both backends are dumped. The first dump is made before the first step.
    Dump,
    Strike(TargetRole, DisasterKind),
    /// All users and roles are overwritten, and then put right.
    Spoil,
    /// A purge is accepted, and another follows at once. Then both histories are restored.
    PurgeTwice,
    /// Both machines stop, `clone` updates the replica, and all roles are deleted before the next `run`.
    PurgeAfterClone,
    /// The other machine takes over, and the cluster writes. Then an earlier moment is restored on the first.
    HandOver,
    /// The other machine takes over, and all roles are deleted. Then the first returns, with a gap in its journal.
    ReturnAfterPurge,
    /// The other machine takes over, and stops. Then all items are deleted, and the first returns.
    ReturnAfterWipe,
    /// The primary is lost with both machines, and the operator promotes an outdated replica on a new one.
    LoseRegion(ReplicaLag),
    /// All roles are deleted. Before the failover, somebody starts an auth server on the held replica.
    UseReplica(StrayServer),
    /// A cluster without a replica loses its backend and all files. It is restored to the same paths on an empty machine.
    LoseMachine(Replacement),
    /// The lost machine boots with its stale files, and stays up. If none was lost yet, that happens first.
    BootLostMachine,
    Disconnect(TargetRole, SiteOutage),
    Reconnect,
    /// The primary is cut off for the moment of one write. Then that moment is restored into a scratch backend.
    Blink,
    /// `run` is started on the operator's machine.
    Start,
    /// `run` is stopped on both machines.
    Stop,
    /// `run` gets `kill -9`, and its supervisor starts it again.
    Kill,
    /// The operator's machine is replaced by one with an empty `state_dir`.
    NewPod,
    /// The operator goes to the other machine, and starts `run` there too.
    OtherMachine,
    /// A filter that matches no item is added to the file, or removed.
    Edit,
    /// The pipelines of audit events and recordings get other names. Then they are restored.
    Rename,
    /// The operator's next command gets `kill -9`, and is typed again.
    Crash(CrashPoint),
    /// The next crash takes the whole machine with it.
    FragilePod,
    Promote(PromoteOption),
    Failback,
    Resume,
    Forget,
    /// The cluster writes, and `backup` must save that.
    Backup(MachineClock),
    /// The backup is restored into one of the sites, after that was emptied.
    Restore(TargetRole),
    /// The operator loads the primary's last dump on purpose, as the documents describe it.
    Revert,
    /// What `run` has shipped is restored into a scratch backend.
    Rehearse,
    /// An earlier moment is restored into a scratch backend.
    Recall,
    /// A restored copy is changed, and backed up as production is.
    Branch,
    /// The same on another machine, where the copy has the path of production.
    BranchAtSamePath,
    /// The older half of the backup is removed.
    Prune,
    /// The operator does what driftless prints, until the cluster is protected. Every sequence ends with this.
    Protect,
}

/// What the generator expects the cluster to be like. It only chooses the weights.
#[derive(Clone, Copy)]
enum ExpectedSituation {
    Protected,
    Struck,
    FailedOver,
}

/// Each step but a crash, with its name, and its weight in each [`ExpectedSituation`] of a cluster with a replica.
const STEPS: &[(&str, ChaosStep, [usize; 3])] = {
    use {ChaosStep::*, DisasterKind::*, PromoteOption::*, TargetRole::*};
    &[
        ("write", Write, [12, 2, 12]),
        ("dump", Dump, [2, 0, 2]),
        (
            "purge-users",
            Strike(Primary, Purge(CriticalClass::Users)),
            [5, 2, 1],
        ),
        (
            "purge-roles",
            Strike(Primary, Purge(CriticalClass::Roles)),
            [3, 4, 0],
        ),
        ("wipe-primary", Strike(Primary, Wipe), [3, 1, 1]),
        ("garble-primary", Strike(Primary, Garble), [2, 1, 1]),
        ("roll-back-primary", Strike(Primary, RollBack), [3, 0, 1]),
        ("lose-primary", Strike(Primary, Lose), [3, 1, 1]),
        ("wipe-replica", Strike(Replica, Wipe), [1, 0, 1]),
        ("garble-replica", Strike(Replica, Garble), [1, 0, 1]),
        ("roll-back-replica", Strike(Replica, RollBack), [2, 0, 2]),
        ("lose-replica", Strike(Replica, Lose), [2, 1, 2]),
        ("spoil", Spoil, [1, 0, 0]),
        ("purge-twice", PurgeTwice, [1, 0, 0]),
        ("purge-after-clone", PurgeAfterClone, [1, 0, 0]),
        ("hand-over", HandOver, [1, 0, 0]),
        ("return-after-purge", ReturnAfterPurge, [1, 0, 0]),
        ("return-after-wipe", ReturnAfterWipe, [1, 0, 0]),
        (
            "lose-region-replica-away",
            LoseRegion(ReplicaLag::Away),
            [2, 0, 0],
        ),
        (
            "lose-region-replica-old",
            LoseRegion(ReplicaLag::OldCopy),
            [2, 0, 0],
        ),
        (
            "lose-region-between-pods",
            LoseRegion(ReplicaLag::AwayBetweenPods),
            [1, 0, 0],
        ),
        (
            "server-on-replica",
            UseReplica(StrayServer::Running),
            [1, 0, 0],
        ),
        (
            "server-was-on-replica",
            UseReplica(StrayServer::Stopped),
            [1, 0, 0],
        ),
        ("lose-machine", LoseMachine(Replacement::NewHost), [0; 3]),
        (
            "lose-machine-by-uri",
            LoseMachine(Replacement::NewHostByUri),
            [0; 3],
        ),
        (
            "lose-machine-same-name",
            LoseMachine(Replacement::SameHostName),
            [0; 3],
        ),
        ("boot-lost-machine", BootLostMachine, [0; 3]),
        (
            "cut-primary",
            Disconnect(Primary, SiteOutage::Cut),
            [4, 1, 1],
        ),
        (
            "silence-primary",
            Disconnect(Primary, SiteOutage::Silent),
            [2, 0, 0],
        ),
        (
            "cut-replica",
            Disconnect(Replica, SiteOutage::Cut),
            [1, 0, 1],
        ),
        (
            "silence-replica",
            Disconnect(Replica, SiteOutage::Silent),
            [1, 0, 1],
        ),
        ("reconnect", Reconnect, [1, 1, 4]),
        ("blink", Blink, [3, 0, 0]),
        ("start", Start, [2, 4, 2]),
        ("stop", Stop, [7, 4, 4]),
        ("kill", Kill, [3, 2, 2]),
        ("new-pod", NewPod, [6, 5, 5]),
        ("other-machine", OtherMachine, [3, 2, 3]),
        ("edit", Edit, [2, 2, 1]),
        ("rename", Rename, [3, 0, 0]),
        ("fragile-pod", FragilePod, [0, 0, 0]),
        ("promote", Promote(Plain), [16, 24, 3]),
        ("promote-source-lost", Promote(SourceLost), [4, 6, 0]),
        ("promote-earlier", Promote(Earlier), [2, 3, 0]),
        ("promote-now", Promote(Now), [0, 4, 0]),
        ("failback", Failback, [1, 1, 50]),
        ("resume", Resume, [1, 8, 0]),
        ("forget", Forget, [0, 3, 0]),
        ("backup", Backup(MachineClock::Right), [8, 2, 4]),
        ("backup-ahead", Backup(MachineClock::Ahead), [2, 1, 1]),
        ("backup-behind", Backup(MachineClock::Behind), [1, 1, 1]),
        ("restore-primary", Restore(Primary), [1, 4, 1]),
        ("restore-replica", Restore(Replica), [2, 4, 1]),
        ("revert", Revert, [4, 0, 0]),
        ("rehearse", Rehearse, [2, 1, 1]),
        ("branch", Branch, [2, 2, 2]),
        ("branch-at-same-path", BranchAtSamePath, [3, 0, 0]),
        ("prune", Prune, [2, 1, 2]),
        ("recall", Recall, [2, 1, 1]),
        ("protect", Protect, [4, 6, 10]),
    ]
};

/// The steps that can befall a cluster with only a backup, and their weights while it is protected and while it is struck.
const BACKUP_ONLY_STEPS: &[(ChaosStep, [usize; 2])] = {
    use {ChaosStep::*, DisasterKind::*, TargetRole::*};
    &[
        (Write, [10, 3]),
        (Dump, [1, 0]),
        (Strike(Primary, Purge(CriticalClass::Users)), [5, 2]),
        (Strike(Primary, Purge(CriticalClass::Roles)), [3, 3]),
        (Strike(Primary, Wipe), [4, 1]),
        (Strike(Primary, Garble), [2, 1]),
        (Strike(Primary, Lose), [3, 1]),
        (PurgeTwice, [1, 0]),
        (HandOver, [1, 0]),
        (ReturnAfterPurge, [1, 0]),
        (ReturnAfterWipe, [1, 0]),
        (LoseMachine(Replacement::NewHost), [3, 3]),
        (LoseMachine(Replacement::NewHostByUri), [3, 2]),
        (LoseMachine(Replacement::SameHostName), [2, 2]),
        (BootLostMachine, [8, 2]),
        (Disconnect(Primary, SiteOutage::Cut), [2, 1]),
        (Disconnect(Primary, SiteOutage::Silent), [1, 0]),
        (Reconnect, [1, 1]),
        (Blink, [2, 0]),
        (Start, [3, 4]),
        (Stop, [6, 4]),
        (Kill, [3, 2]),
        (NewPod, [5, 5]),
        (Resume, [1, 8]),
        (Backup(MachineClock::Right), [5, 3]),
        (Backup(MachineClock::Ahead), [5, 2]),
        (Backup(MachineClock::Behind), [3, 2]),
        (Restore(Primary), [2, 5]),
        (Revert, [2, 0]),
        (Rehearse, [2, 2]),
        (Branch, [2, 1]),
        (BranchAtSamePath, [6, 2]),
        (Prune, [3, 1]),
        (Recall, [3, 1]),
        (Protect, [5, 20]),
    ]
};

const FAILPOINTS: [&str; 7] = [
    "promote-confirmed",
    "promote-fenced",
    "promote-marked",
    "promote-releasing",
    "failback-turned",
    "commit-built",
    "commit-landed",
];

impl ChaosStep {
    fn parse(word: &str) -> Option<Self> {
        let Some(point) = word.strip_prefix("crash:") else {
            return STEPS.iter().find(|row| row.0 == word).map(|row| row.1);
        };
        let point = match point.strip_suffix("ms") {
            Some(millis) => CrashPoint::AfterMillis(millis.parse().ok()?),
            None => CrashPoint::Failpoint(FAILPOINTS.into_iter().find(|name| *name == point)?),
        };
        Some(Self::Crash(point))
    }

    /// Whether the step makes sense only for a cluster with a replica.
    pub fn needs_replica(self) -> bool {
        let is_crash = matches!(self, Self::Crash(_) | Self::FragilePod);
        !is_crash && BACKUP_ONLY_STEPS.iter().all(|row| row.0 != self)
    }

    /// Returns each step as often as its weight says.
    fn lots(has_replica: bool, situation: ExpectedSituation) -> Vec<Self> {
        if has_replica {
            let all = STEPS.iter();
            return all
                .flat_map(|(_, step, weights)| vec![*step; weights[situation as usize]])
                .collect();
        }
        let is_struck = matches!(situation, ExpectedSituation::Struck);
        let all = BACKUP_ONLY_STEPS.iter();
        all.flat_map(|(step, weights)| vec![*step; weights[usize::from(is_struck)]])
            .collect()
    }

    /// The failpoints that this step's command may pass; `None` if it is no command.
    fn failpoints(self) -> Option<&'static [&'static str]> {
        match self {
            Self::Promote(PromoteOption::Earlier) | Self::Restore(_) | Self::LoseMachine(_) => {
                Some(&FAILPOINTS[5..])
            }
            Self::Promote(_) => Some(&FAILPOINTS[..4]),
            Self::Failback => Some(&FAILPOINTS[4..]),
            Self::Resume | Self::Forget | Self::Backup(MachineClock::Right) => Some(&[]),
            _ => None,
        }
    }
}

impl fmt::Display for ChaosStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Routine(TargetRole::Primary, event) => write!(f, "{}:src", event.name()),
            Self::Routine(TargetRole::Replica, event) => write!(f, "{}:dst", event.name()),
            Self::Crash(CrashPoint::AfterMillis(millis)) => write!(f, "crash:{millis}ms"),
            Self::Crash(CrashPoint::Failpoint(name)) => write!(f, "crash:{name}"),
            _ => f.write_str(STEPS.iter().find(|row| row.1 == *self).unwrap().0),
        }
    }
}

/// All that is needed to repeat a run. Its text is such as `sqlite,etcd,logs write promote`, with `none` in place of
/// the second backend if the cluster has only a backup.
#[derive(Clone)]
pub struct ChaosSequence {
    /// The backends of `src` and `dst`.
    pub backends: [BackendKind; 2],
    /// If not, the cluster has only a backup, and nothing uses `dst`.
    pub has_replica: bool,
    /// Whether the cluster also has audit events and recordings.
    pub has_logs: bool,
    pub steps: Vec<ChaosStep>,
}

impl ChaosSequence {
    /// Returns `length` steps, and crashes between them. The steps of a seed do not depend on `backends`. Every
    /// third seed has only a backup.
    pub fn generate(seed: u64, length: usize, backends: &[BackendKind]) -> Self {
        let mut random = SplitMix(seed);
        let src = random.pick(backends);
        let other = random.pick(backends);
        let dst = random.pick(&[src, src, other]);
        let has_replica = !seed.is_multiple_of(3);
        // Most clusters without a replica are standalone, and only SQLite has equal paths on several machines.
        let backends = if has_replica {
            [src, dst]
        } else if other == BackendKind::Sqlite {
            [BackendKind::Sqlite; 2]
        } else {
            [src, BackendKind::Sqlite]
        };
        let has_logs = random.below(5) == 0;

        let mut steps = Vec::new();
        let mut situation = ExpectedSituation::Protected;
        for _ in 0..length {
            let step = random.pick(&ChaosStep::lots(has_replica, situation));

            if let Some(failpoints) = step.failpoints()
                && random.below(4) == 0
            {
                if random.below(3) == 0 {
                    steps.push(ChaosStep::FragilePod);
                }
                let mut points: Vec<_> = failpoints
                    .iter()
                    .copied()
                    .map(CrashPoint::Failpoint)
                    .collect();
                points.push(CrashPoint::AfterMillis(20 + random.below(100) as u64));
                points.push(CrashPoint::AfterMillis(20 + random.below(1_000) as u64));
                steps.push(ChaosStep::Crash(random.pick(&points)));
            }
            steps.push(step);

            situation = match (step, situation) {
                (
                    ChaosStep::Strike(TargetRole::Primary, _)
                    | ChaosStep::PurgeTwice
                    | ChaosStep::PurgeAfterClone
                    | ChaosStep::ReturnAfterPurge
                    | ChaosStep::ReturnAfterWipe
                    | ChaosStep::Disconnect(TargetRole::Primary, _),
                    _,
                ) => ExpectedSituation::Struck,
                (
                    ChaosStep::Promote(_)
                    | ChaosStep::Restore(_)
                    | ChaosStep::LoseRegion(_)
                    | ChaosStep::UseReplica(_),
                    _,
                ) => ExpectedSituation::FailedOver,
                (
                    ChaosStep::Protect | ChaosStep::LoseMachine(_) | ChaosStep::BootLostMachine,
                    _,
                )
                | (ChaosStep::Failback, ExpectedSituation::FailedOver) => {
                    ExpectedSituation::Protected
                }
                _ => situation,
            };
        }
        Self {
            backends,
            has_replica,
            has_logs,
            steps,
        }
    }

    /// Returns `length` routine events. A third of them come before driftless has got over the last one.
    pub fn generate_routine(seed: u64, length: usize) -> Self {
        use BackendKind::{Dynamodb, Etcd, Postgresql};

        let mut random = SplitMix(seed);
        let backends = [(); 2].map(|()| random.pick(&[Postgresql, Postgresql, Etcd, Dynamodb]));

        let mut steps = Vec::new();
        for _ in 0..length {
            steps.push(random.pick(&RoutineEvent::of_both(backends)));
            if random.below(3) > 0 {
                steps.push(ChaosStep::Protect);
            }
        }
        Self {
            backends,
            has_replica: true,
            has_logs: false,
            steps,
        }
    }

    pub fn is_routine(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step, ChaosStep::Routine(..)))
    }

    pub fn parse(text: &str) -> Self {
        let mut words = text.split_whitespace();
        let setup: Vec<_> = words.next().unwrap_or_default().split(',').collect();
        let ([src, dst] | [src, dst, "logs"]) = setup[..] else {
            panic!(
                "a sequence begins with its backends, such as `sqlite,etcd`, `sqlite,none` or `sqlite,etcd,logs`"
            );
        };
        let has_replica = dst != "none";
        let backends = [src, if has_replica { dst } else { "sqlite" }].map(BackendKind::parse);
        let step = |word| {
            let routine = RoutineEvent::of_both(backends)
                .into_iter()
                .find(|step| step.to_string() == word);
            routine
                .or_else(|| ChaosStep::parse(word))
                .unwrap_or_else(|| panic!("`{word}` is no step for these backends"))
        };
        Self {
            backends,
            has_replica,
            has_logs: setup.len() == 3,
            steps: words.map(step).collect(),
        }
    }
}

impl fmt::Display for ChaosSequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [src, dst] = self.backends.map(BackendKind::name);
        let dst = if self.has_replica { &dst } else { "none" };
        let logs = if self.has_logs { ",logs" } else { "" };
        write!(f, "{src},{dst}{logs}")?;
        self.steps.iter().try_for_each(|step| write!(f, " {step}"))
    }
}
