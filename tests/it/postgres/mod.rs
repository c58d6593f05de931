//! The program with PostgreSQL.

mod altered;
mod check;
mod connecting;
mod failover;
mod retained;
mod tables;
mod unique;
