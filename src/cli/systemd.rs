//! Tells systemd that the service has started, that it lives, and its verdict. See `sd_notify(3)`. Does nothing elsewhere.

use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;

use crate::daemon::verdict_monitor::ProtectionMonitor;

/// The longest time between two reports.
const PERIOD: Duration = Duration::from_secs(5);

/// Reports until the process ends. *Ready* means that the configuration is valid, and that the pages are served: a
/// start must not fail because a side is away.
pub(super) async fn report(monitor: Arc<ProtectionMonitor>) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let period = sd_notify::watchdog_enabled().map_or(PERIOD, |limit| PERIOD.min(limit / 3));

    let mut state = NotifyState::Ready;
    loop {
        // This takes the lock of each pipeline's status, so the watchdog also notices a deadlock there.
        let verdict = monitor.verdict();
        let reason = verdict.reasons.first().map_or("", |worst| &worst.what);
        let line =
            driftless_core::yaml::yaml_writer::printable(&format!("{}. {reason}", verdict.level));

        if let Err(error) = sd_notify::notify(&[state, NotifyState::Status(line.trim_end())]) {
            tracing::debug!(%error, "cannot reach systemd");
        }
        state = NotifyState::Watchdog;
        tokio::time::sleep(period).await;
    }
}
