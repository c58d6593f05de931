//! Disaster recovery for a self-hosted Teleport cluster: driftless keeps a replica of the cluster's backends, and makes
//! it the live one when the first is gone. It also follows any DynamoDB table, etcd keys or PostgreSQL tables.
//!
//! This crate joins the others into a program. [`config`] reads the configuration, [`ops`] has the operations, and
//! [`cli`] is the only code that prints. Start at [`ops::run`].

pub mod cli;
pub mod config;
pub mod ops;
mod registry;
