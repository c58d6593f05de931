//! One command per file. Commands return values and print nothing; `cli` prints the values.

pub mod capture;
pub mod check;
pub mod control;
pub mod copy;
pub mod cost;
#[cfg(feature = "sqlite")]
pub mod demo;
#[cfg(feature = "sqlite")]
pub mod drill;
pub mod drop_slot;
pub mod failover;
pub mod forget;
mod group;
pub mod init;
pub mod job;
pub mod journal;
pub mod local;
mod mismatch;
pub mod objects;
mod opposite;
pub mod outcome;
pub mod owner;
mod pair;
mod past;
pub mod promote;
pub mod reasons;
mod remote_head;
mod replaced;
pub mod replay;
pub mod restore;
pub mod reverse;
pub mod route;
pub mod run;
pub mod serve;
pub mod shared;
pub mod status;
pub mod verify;
pub mod view;
mod work;

use driftless_core::model::Micros;
use driftless_engine::clock::{Clock as _, RealClock};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Pipeline};

/// Returns the pipelines that read the same journal as `pipeline`, but that the user has not chosen with `-p`.
fn unchosen_readers<'p>(config: &Config, pipeline: &'p Pipeline) -> Vec<&'p str> {
    let is_unchosen = |name: &&str| !config.pipelines.iter().any(|one| one.name == **name);
    let readers = if pipeline.is_journaled() { &pipeline.shares[..] } else { &[] };
    readers.iter().map(String::as_str).filter(is_unchosen).collect()
}

/// Runs `work`, which ends soon after `halt` is cancelled. Cancels `halt` if `event` happens first, and returns its
/// value too.
async fn halt_on<T, E>(
    event: impl Future<Output = E>,
    halt: &CancellationToken,
    work: impl Future<Output = T>,
) -> (T, Option<E>) {
    let mut work = Box::pin(work);
    let happened = tokio::select! {
        biased;
        done = &mut work => return (done, None),
        happened = event => happened,
    };
    halt.cancel();
    (work.await, Some(happened))
}
