//! The program with DynamoDB.

mod attribute_types;
mod copying;
mod credentials;
mod faults;
mod iam;
mod lanes;
mod quiet_stream;
mod raw_tables;
mod reader_limit;
mod replaced_table;
mod same_table_name;
mod stream;
