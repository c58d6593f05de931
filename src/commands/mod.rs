//! One command per file. Commands return values and print nothing; `cli` prints the values.

pub mod capture;
pub mod check;
pub mod cluster;
pub mod control;
pub mod copy;
pub mod cost;
#[cfg(feature = "sqlite")]
pub mod demo;
#[cfg(feature = "sqlite")]
pub mod drill;
pub mod drop_slot;
pub mod forget;
mod group;
pub mod init;
#[cfg(feature = "journal")]
pub mod journal;
pub mod local;
pub mod objects;
mod opposite;
pub mod outcome;
pub mod owner;
mod pages;
mod pair;
#[cfg(feature = "journal")]
mod past;
pub mod promote;
mod remote_head;
mod replaced;
#[cfg(feature = "journal")]
pub mod replay;
#[cfg(feature = "journal")]
pub mod restore;
pub mod reverse;
pub mod route;
pub mod run;
#[cfg(feature = "journal")]
pub mod shared;
#[cfg(not(feature = "journal"))]
#[path = "unshared.rs"]
pub mod shared;
pub mod status;
pub mod verify;
pub mod view;
mod work;

/// Waits until the process is told to stop, or until the sender is gone.
async fn stopping(stop: &mut tokio::sync::watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}
