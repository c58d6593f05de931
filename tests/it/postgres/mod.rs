//! The program with PostgreSQL.

mod alone;
mod altered;
mod buffered;
mod change_feed;
mod check;
mod connecting;
mod failover;
mod poolers;
mod retained;
mod routine;
mod schema;
mod tables;
mod unique;
