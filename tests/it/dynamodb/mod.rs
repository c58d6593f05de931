//! The program with DynamoDB.

mod access;
mod copying;
mod crowded;
mod faults;
mod iam;
mod lanes;
mod namesakes;
mod quiet;
mod raw;
mod replaced;
mod stream;
mod types;
