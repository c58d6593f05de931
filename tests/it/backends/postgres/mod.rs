//! The program with PostgreSQL.

mod buffered_table_isolation;
mod change_feed;
mod check;
mod connecting;
mod database_move;
mod failover;
mod migration_stream;
mod migrations;
mod pgbench;
mod poolers;
mod regrouped_tables;
mod rewritten_tables;
mod routine_operations;
mod schema_changes;
mod silent_drift;
mod source_safety;
mod special_tables;
mod table_isolation;
mod unique_values;
mod wal_retention;
