//! One command per file. Commands return values and print nothing; `cli` prints the values.

pub(crate) mod backup;
pub(crate) mod check;
mod clock;
pub(crate) mod control;
pub(crate) mod copy;
pub(crate) mod cost;
#[cfg(feature = "sqlite")]
pub(crate) mod drill;
pub(crate) mod drop_slot;
pub(crate) mod failback;
pub(crate) mod failover;
pub(crate) mod forget;
pub(crate) mod gate;
mod group;
pub(crate) mod history;
pub(crate) mod hold;
pub(crate) mod init;
pub(crate) mod job;
pub(crate) mod journal;
mod mismatch;
pub(crate) mod objects;
mod opposite;
pub(crate) mod outcome;
pub(crate) mod overview;
pub(crate) mod owner;
mod pair;
mod past;
mod pins;
pub(crate) mod promote;
pub(crate) mod reasons;
mod remote_head;
pub(crate) mod replaced;
pub(crate) mod replay;
pub(crate) mod restore;
pub(crate) mod restore_site;
pub(crate) mod reverse;
pub(crate) mod route;
pub(crate) mod run;
mod schema;
mod scratch;
pub(crate) mod serve;
pub(crate) mod shared;
pub(crate) mod standby;
pub(crate) mod status;
pub(crate) mod tamper_alarm;
pub(crate) mod verify;
pub(crate) mod view;
mod watch;
pub(crate) mod work;

use tokio_util::sync::CancellationToken;

use crate::config::{Config, Destination, Pipeline};

/// Returns the pipelines that read the same journal as `pipeline`, but that the user has not chosen with `-p`.
fn unchosen_readers<'p>(config: &Config, pipeline: &'p Pipeline<impl Destination>) -> Vec<&'p str> {
    let is_unchosen = |name: &&str| !config.pipelines.iter().any(|one| one.name == **name);
    let readers = if pipeline.is_journaled() {
        &pipeline.shares[..]
    } else {
        &[]
    };
    readers
        .iter()
        .map(String::as_str)
        .filter(is_unchosen)
        .collect()
}

/// Runs `work`, which ends soon after `halt` is cancelled. Cancels `halt` if `event` happens first, and returns its
/// value too.
pub(crate) async fn halt_on<T, E>(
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
