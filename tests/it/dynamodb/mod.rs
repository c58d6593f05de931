//! The program with DynamoDB.

mod access;
mod copying;
mod faults;
mod iam;
mod known_faults;
mod lanes;
mod raw;
mod replaced;
mod stream;
mod types;
