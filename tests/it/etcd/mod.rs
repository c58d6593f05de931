//! The program with etcd.

mod copying;
mod filling;
mod following;
mod identity;
mod past;
mod revisions;
