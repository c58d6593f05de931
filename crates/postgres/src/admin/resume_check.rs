//! Decides whether a stream can continue from a saved position, or whether that position is lost.
//!
//! This module is pure. If a stream starts before the slot's confirmed position, the server silently skips the changes
//! in between. If it starts beyond the end of the log, the server silently waits forever. So this module checks both
//! before a stream is opened.
//!
//! A failover starts a new timeline, but a position does not name its timeline. If the saved position lies after a
//! timeline switch, it could belong to either timeline. It then counts as lost, unless the slot's confirmed position
//! lies after the switch, too. That proves that the stream has followed the new timeline.

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, Position};

use crate::admin::replication_slot::ReplicationSlotState;
use crate::admin::timeline_history::WalTimelineFork;
use crate::admin::wal_head::ServerIdentity;
use crate::wire::lsn::Lsn;

/// The state of a server at the time when a stream is opened.
#[derive(Clone, Debug)]
pub struct ServerStateAtResume<'a> {
    /// The server's identity.
    pub identity: &'a ServerIdentity,
    /// The end of the server's flushed log.
    pub flushed: Lsn,
    /// Ancestors of the server's timeline, oldest first.
    pub ancestors: &'a [WalTimelineFork],
}

/// Returns the position to start from, if the stream can continue from the checkpoint `from`. Otherwise fails with
/// `PositionLost` and the reason. `slot` is the state of the slot `name`, or `None` if that slot does not exist.
pub fn prove(
    server: &ServerStateAtResume<'_>,
    name: &str,
    slot: Option<&ReplicationSlotState>,
    from: &Checkpoint,
) -> Result<Lsn> {
    let lost = |why: String| {
        Err(Error::position_lost(format!(
            "cannot follow PostgreSQL with slot {name}: {why}"
        )))
    };
    let partition = server.identity.partition(name);
    if !from.names(&partition) {
        let others = from
            .iter()
            .filter(|(other, _)| !other.is_engine())
            .map(|(other, _)| other.as_str());
        let others: Vec<_> = others.collect();
        return lost(format!(
            "the checkpoint belongs to another server, database or slot ({}), not to {partition}",
            others.join(", ")
        ));
    }
    let position = from.get(&partition);
    if *position == Position::End {
        return lost("the checkpoint is invalid: it says that the server's WAL has ended, but WAL never ends".into());
    }
    let from = Lsn::of(position)?.unwrap_or(Lsn::INVALID);
    let Some(slot) = slot else {
        return lost("the slot is missing".into());
    };
    if let Some(why) = slot.why_unreadable() {
        return lost(format!("the slot can no longer be read: {why}"));
    }
    let Some(confirmed) = slot.confirmed else {
        return lost("the slot was never completely created".into());
    };
    if confirmed > from {
        return lost(format!(
            "the slot was confirmed up to {confirmed}, which is after the checkpoint {from}: the slot was created \
             again, another program read it, or the destination was restored to an older state"
        ));
    }
    if server.flushed < from {
        return lost(format!(
            "the server's WAL ends at {}, before the checkpoint {from}: it lacks changes that driftless has read",
            server.flushed
        ));
    }
    // The checkpoint is lost if a timeline switch lies between the slot's position and it. Report the newest switch.
    match server
        .ancestors
        .iter()
        .rev()
        .find(|fork| confirmed <= fork.at && from > fork.at)
    {
        Some(fork) => lost(format!(
            "the server left timeline {} at {}, before the checkpoint {from}: it lacks the changes that driftless read \
             in between",
            fork.timeline, fork.at
        )),
        None => Ok(from),
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;
    use driftless_core::model::PartitionId;

    use super::*;

    fn identity() -> ServerIdentity {
        ServerIdentity {
            system: "7".into(),
            timeline: 3,
            database: "d".into(),
            database_oid: 5,
        }
    }

    fn slot(confirmed: u64) -> ReplicationSlotState {
        ReplicationSlotState {
            plugin: Some("pgoutput".into()),
            confirmed: Some(Lsn(confirmed)),
            ..ReplicationSlotState::default()
        }
    }

    struct Case {
        what: &'static str,
        slot: Option<ReplicationSlotState>,
        flushed: u64,
        forks: &'static [(u32, u64)],
        from: u64,
        resumes: bool,
    }

    const NEW: &[(u32, u64)] = &[];
    const FORKED: &[(u32, u64)] = &[(1, 50), (2, 90)];

    fn case(
        what: &'static str,
        slot: Option<ReplicationSlotState>,
        forks: &'static [(u32, u64)],
        from: u64,
        resumes: bool,
    ) -> Case {
        Case {
            what,
            slot,
            flushed: 200,
            forks,
            from,
            resumes,
        }
    }

    #[test]
    fn slot_and_server_state_decide_between_resume_and_gap() {
        let invalidated = ReplicationSlotState {
            invalidation: Some("wal_removed".into()),
            ..slot(100)
        };
        let removed = ReplicationSlotState {
            wal_status: Some("lost".into()),
            ..slot(100)
        };
        let endangered = ReplicationSlotState {
            wal_status: Some("unreserved".into()),
            ..slot(100)
        };
        let unready = ReplicationSlotState {
            confirmed: None,
            ..slot(0)
        };
        for case in [
            case(
                "confirmed up to our position",
                Some(slot(100)),
                NEW,
                100,
                true,
            ),
            case(
                "confirmed before our position",
                Some(slot(80)),
                NEW,
                100,
                true,
            ),
            case(
                "confirmed beyond our position",
                Some(slot(101)),
                NEW,
                100,
                false,
            ),
            case("no slot", None, NEW, 100, false),
            case("invalidated", Some(invalidated), NEW, 100, false),
            case("log removed", Some(removed), NEW, 100, false),
            case("log in danger", Some(endangered), NEW, 100, true),
            case("never ready", Some(unready), NEW, 100, false),
            case("server at our position", Some(slot(80)), NEW, 200, true),
            case(
                "server behind our position",
                Some(slot(80)),
                NEW,
                201,
                false,
            ),
            case("failover before the fork", Some(slot(80)), FORKED, 89, true),
            case("failover at the fork", Some(slot(80)), FORKED, 90, true),
            case(
                "failover beyond the fork",
                Some(slot(80)),
                FORKED,
                91,
                false,
            ),
            case(
                "followed the new timeline already",
                Some(slot(91)),
                FORKED,
                100,
                true,
            ),
            case(
                "two failovers, beyond the first fork",
                Some(slot(40)),
                FORKED,
                60,
                false,
            ),
            case(
                "two failovers, followed the second timeline",
                Some(slot(51)),
                FORKED,
                60,
                true,
            ),
        ] {
            let identity = identity();
            let ancestors: Vec<_> = case
                .forks
                .iter()
                .map(|&(timeline, at)| WalTimelineFork {
                    timeline,
                    at: Lsn(at),
                })
                .collect();
            let server = ServerStateAtResume {
                identity: &identity,
                flushed: Lsn(case.flushed),
                ancestors: &ancestors,
            };
            let from = [(identity.partition("s"), Lsn(case.from).position())]
                .into_iter()
                .collect();
            let verdict = prove(&server, "s", case.slot.as_ref(), &from);
            match verdict {
                Ok(at) => assert!(case.resumes && at == Lsn(case.from), "{}", case.what),
                Err(error) => {
                    assert!(!case.resumes, "{}: {error}", case.what);
                    assert_eq!(error.kind(), ErrorKind::PositionLost, "{}", case.what);
                }
            }
        }
    }

    #[test]
    fn position_of_another_server_database_or_slot_is_lost() {
        let identity = identity();
        let server = ServerStateAtResume {
            identity: &identity,
            flushed: Lsn(200),
            ancestors: &[],
        };
        for other in ["pg/8/5/s", "pg/7/6/s", "pg/7/5/t", "!pin"] {
            let from = [(PartitionId::new(other), Lsn(100).position())]
                .into_iter()
                .collect();
            let error = prove(&server, "s", Some(&slot(80)), &from).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::PositionLost, "{other}");
        }
    }

    #[test]
    fn unreadable_position_is_corrupt() {
        let identity = identity();
        let server = ServerStateAtResume {
            identity: &identity,
            flushed: Lsn(200),
            ancestors: &[],
        };
        let from = [(identity.partition("s"), Position::at("what is this"))]
            .into_iter()
            .collect();
        assert_eq!(
            prove(&server, "s", Some(&slot(80)), &from)
                .unwrap_err()
                .kind(),
            ErrorKind::Corrupt
        );
    }
}
