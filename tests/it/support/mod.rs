//! What several files of tests share. What tests of other crates need too is in `driftless-testkit`.

pub mod auth_server;
pub mod backup;
pub mod brake;
pub mod cluster;
pub mod crashes;
pub mod destination;
pub mod destination_observer;
pub mod dynamodb_ledger;
pub mod dynamodb_table;
pub mod filtered_cluster;
pub mod finished_journal;
pub mod history;
pub mod installation;
pub mod journal_corruption;
pub mod kafka;
pub mod measurement;
pub mod output;
pub mod planned_failover;
pub mod postgres;
pub mod recordings;
pub mod refusals;
pub mod route_side;
pub mod stop_on_drop;
pub mod timed_changes;
