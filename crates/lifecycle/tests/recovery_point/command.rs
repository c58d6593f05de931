//! The command of a row.

use driftless_lifecycle::recovery_point::{RecoveryOverrides, RecoveryTarget, Wanted};

use crate::scene::second;

#[derive(Clone, Copy, Debug)]
pub struct TestCommand {
    pub wanted: Wanted,
    pub target: RecoveryTarget,
    pub overrides: RecoveryOverrides,
    pub has_identity: bool,
}

/// Restores a cluster into an empty backend.
pub fn restore() -> TestCommand {
    TestCommand::new(RecoveryTarget::Copy { is_cluster: true })
}

pub fn restore_in_place() -> TestCommand {
    TestCommand::new(RecoveryTarget::Site)
}

/// Restores data on which no auth server starts.
pub fn restore_tables() -> TestCommand {
    TestCommand::new(RecoveryTarget::Copy { is_cluster: false })
}

pub fn promote() -> TestCommand {
    TestCommand::new(RecoveryTarget::Promotion { can_rewind: true })
}

/// Promotes a replica that cannot be rewound.
pub fn promote_tables() -> TestCommand {
    TestCommand::new(RecoveryTarget::Promotion { can_rewind: false })
}

impl TestCommand {
    fn new(target: RecoveryTarget) -> Self {
        Self {
            wanted: Wanted::LastGood,
            target,
            overrides: RecoveryOverrides::default(),
            has_identity: false,
        }
    }

    pub fn wanting(self, wanted: Wanted) -> Self {
        Self { wanted, ..self }
    }

    pub fn at(self, time: i64) -> Self {
        self.wanting(Wanted::At(second(time)))
    }

    pub fn at_end(self) -> Self {
        self.wanting(Wanted::End)
    }

    pub fn identity(mut self) -> Self {
        self.has_identity = true;
        self
    }

    pub fn exact(mut self) -> Self {
        self.overrides.exact = true;
        self
    }

    pub fn accept_held(mut self) -> Self {
        self.overrides.accept_damage = true;
        self
    }

    pub fn is_promotion(self) -> bool {
        matches!(self.target, RecoveryTarget::Promotion { .. })
    }
}
