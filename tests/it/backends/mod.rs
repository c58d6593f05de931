//! What is particular to each backend.

mod dynamodb;
mod etcd;
mod firestore;
mod kafka;
mod postgres;
