//! The program with DynamoDB.

mod attribute_types;
mod copying;
mod credentials;
mod faults;
mod fencing;
mod iam;
mod lanes;
mod long_snapshot;
mod quiet_stream;
mod raw_tables;
mod reader_limit;
mod replaced_table;
mod routes;
mod same_table_name;
mod stream;
mod stream_seeds;
