//! Stops a running process on SIGTERM or Ctrl-C.
//!
//! After the first signal the process finishes the writes in progress and stops. A second signal stops it at once; the
//! next start recovers from that as from a crash.

use driftless_core::error::{Error, Result};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::cli::exit_codes::ProgramExitCode;
use crate::pipeline::scratch_folder;

/// Listens for signals. The first signal cancels the returned token, and logs how to stop at once.
pub(crate) fn listen() -> Result<CancellationToken> {
    start(|| {
        tracing::info!(
            "stopping: finishing the writes in progress; press Ctrl-C again to stop at once"
        )
    })
}

/// Listens for signals, like [`listen`], for a command that only reads. Logs nothing at the first signal.
pub(crate) fn listen_quietly() -> Result<CancellationToken> {
    start(|| {})
}

/// Listens for the signal that a terminal sends when it closes.
#[cfg(feature = "sqlite")]
pub(crate) fn hangup() -> Result<tokio::signal::unix::Signal> {
    signal(SignalKind::hangup())
        .map_err(|error| Error::bug("cannot listen for signals").because(error))
}

/// Lets Ctrl-Z suspend the process only while it holds no lock on a SQLite source.
#[cfg(feature = "sqlite")]
pub(crate) async fn suspend_between_reads() -> std::io::Result<()> {
    use rustix::process::{Signal, getpid, kill_process};

    let mut requests = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
    while requests.recv().await.is_some() {
        let mut continued = signal(SignalKind::from_raw(Signal::CONT.as_raw()))?;
        let suspend = || {
            kill_process(getpid(), Signal::STOP)?;
            // Another thread may take the signal, so this one can get here before the process has stopped.
            tokio::runtime::Handle::current().block_on(continued.recv());
            std::io::Result::Ok(())
        };
        tokio::task::block_in_place(|| driftless_sqlite::between_reads(suspend))?;
    }
    Ok(())
}

/// Lets the first signal end the process as it would anyway, but without its copies of the private keys.
pub(crate) fn exit_without_scratch() -> Result<()> {
    let stop = listen_quietly()?;
    tokio::spawn(async move {
        stop.cancelled().await;
        scratch_folder::remove_all();
        tracing::error!("interrupted; run the same command again to finish it");
        std::process::exit(i32::from(ProgramExitCode::Failed as u8));
    });
    Ok(())
}

fn start(say: fn()) -> Result<CancellationToken> {
    let failed = |error| Error::bug("cannot listen for signals").because(error);
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    tokio::spawn(async move {
        let mut again = false;
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            if again {
                tracing::warn!(
                    "stopped at once; the next start continues from the last checkpoint"
                );
                scratch_folder::remove_all();
                std::process::exit(i32::from(ProgramExitCode::Failed as u8));
            }
            again = true;
            say();
            stop.cancel();
        }
    });
    Ok(stopped)
}
