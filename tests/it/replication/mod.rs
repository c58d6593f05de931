//! A replica follows its source, whatever happens to the process, the journal or either side.

mod append_only;
mod audit_crashes;
mod audit_events;
mod brake;
mod capture;
mod clock_steps;
mod crashes;
mod damaged_journal;
mod fanout;
mod filter;
mod foreign_rows;
mod full_disk;
mod journal;
mod journal_readers;
mod journal_snapshots;
mod live_cluster_guard;
mod recordings;
mod recordings_at_scale;
mod repair;
mod resource_exhaustion;
mod routes;
mod seeded_destination;
mod shutdown;
mod silent_side;
mod takeover;
mod verify;
