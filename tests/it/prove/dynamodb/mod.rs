//! Proofs of the claims about DynamoDB, checked from outside.

mod fencing;
mod long_snapshot;
mod routes;
mod stream_seeds;
