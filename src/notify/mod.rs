//! Tells others of the verdict: a webhook when it changes, and a heartbeat while the cluster is protected.
//!
//! The webhook's JSON has the field `text`, which is all that Slack's incoming webhooks read
//! (<https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks>). No error names an address.

pub(crate) mod verdict_debounce;

use std::time::Duration;

use driftless_core::backoff;
use driftless_core::error::{Error, ErrorKind, RemedyCommand, Result, root_cause};
use driftless_core::telemetry::names;
use driftless_core::timing_settings::TimingSettings;
use driftless_core::yaml::SecretString;
use driftless_core::yaml::yaml_writer::printable;
use jiff::Timestamp;
use metrics::counter;
use reqwest::header::CONTENT_TYPE;
use reqwest::redirect::Policy;
use reqwest::{Client, RequestBuilder, StatusCode};
use serde::Serialize;
use tokio::sync::OnceCell;

use crate::config::{Config, NotifyConfig};
use crate::pipeline::protection_overview::{self, ProtectionOverview};
use crate::pipeline_ownership;
use crate::verdict::ProtectionVerdict;

/// LIMIT: the longest pause between two attempts to reach the webhook.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// What the webhook gets. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct WebhookPayload {
    /// The whole message, for a person.
    text: String,
    /// `verdict`, `promotion` or `test`.
    event: &'static str,
    cluster: String,
    host: String,
    time: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verdict: Option<ProtectionVerdict>,
}

impl WebhookPayload {
    /// Blocks on the disk, for the cluster's name.
    fn new(config: &Config, event: &'static str, time: Timestamp, lines: &[String]) -> Self {
        let cluster = cluster_name(config);
        let host = pipeline_ownership::host();
        let text = format!(
            "{cluster}: {}\n(driftless on {host}, {time:.0})",
            Vec::from_iter(lines.iter().map(|line| printable(line))).join("\n")
        );

        Self {
            // These three are Slack's markup, with which a backend's error could ping a whole channel.
            text: text
                .replace('&', "&amp;")
                .replace('<', "&lt;")
                .replace('>', "&gt;"),
            event,
            cluster,
            host,
            time,
            verdict: None,
        }
    }

    pub(crate) fn of_verdict(config: &Config, verdict: ProtectionVerdict, now: Timestamp) -> Self {
        let mut lines = vec![format!("{}.", verdict.level)];
        for reason in &verdict.reasons {
            lines.push(reason.what.clone());
            if !reason.detail.is_empty() {
                lines.push(format!("    {}", reason.detail));
            }
        }
        lines.push(verdict.outlook(now));

        for RemedyCommand { purpose, command } in verdict.remedies() {
            lines.push(format!("{purpose}: `{command}`"));
        }

        Self {
            verdict: Some(verdict),
            ..Self::new(config, "verdict", now, &lines)
        }
    }

    pub(crate) fn of_promotion(config: &Config, lines: &[String]) -> Self {
        Self::new(config, "promotion", Timestamp::now(), lines)
    }

    pub(crate) fn test(config: &Config) -> Self {
        let line = "This is a test. Each change of the verdict will arrive here.";
        Self::new(config, "test", Timestamp::now(), &[line.to_owned()])
    }
}

/// Returns the names of the Teleport clusters that this machine has seen, or else those of the pipelines.
fn cluster_name(config: &Config) -> String {
    let all: Vec<_> = config
        .sources()
        .map(|pipeline| ProtectionOverview::read(config, pipeline))
        .collect();
    protection_overview::title(&all, config.names())
}

/// Sends to the addresses of `notify`. Does nothing for one that is not set.
pub(crate) struct WebhookNotifier {
    addresses: NotifyConfig,
    timing: TimingSettings,
    client: OnceCell<Client>,
}

impl WebhookNotifier {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            addresses: config.notify.clone(),
            timing: config.timing,
            client: OnceCell::new(),
        }
    }

    /// Makes one attempt to send `notice`.
    ///
    /// # Errors
    /// Transient, if another attempt may work. Else Rejected.
    pub(crate) async fn post(&self, notice: &WebhookPayload) -> Result<()> {
        let body = serde_json::to_vec(notice).expect("a notice is plain data");
        let request = |client: &Client, url: &str| {
            client
                .post(url)
                .header(CONTENT_TYPE, "application/json")
                .body(body)
        };
        self.send("url", self.addresses.url.as_ref(), request).await
    }

    /// Makes one attempt to send the heartbeat.
    ///
    /// # Errors
    /// As [`WebhookNotifier::post`].
    pub(crate) async fn heartbeat(&self) -> Result<()> {
        let address = self.addresses.heartbeat_url.as_ref();
        self.send("heartbeat_url", address, |client, url| client.get(url))
            .await
    }

    /// Sends `notice` until it has arrived, or was refused for good. Logs what has failed. Returns whether it has arrived.
    pub(crate) async fn deliver(&self, notice: &WebhookPayload) -> bool {
        let mut failures = 0;
        loop {
            let Err(error) = self.post(notice).await else {
                return true;
            };
            if error.kind() != ErrorKind::Transient {
                tracing::error!(%error, "a notification is lost");
                return false;
            }
            if failures == 0 {
                tracing::warn!(%error, "a notification is late; retrying");
            }

            let first = self.timing.periods.tick;
            tokio::time::sleep(backoff::pause(first, LONGEST_PAUSE, failures)).await;
            failures += 1;
        }
    }

    /// The same for a process that is about to end: it gives up after some seconds.
    pub(crate) async fn deliver_briefly(&self, notice: &WebhookPayload) -> bool {
        tokio::time::timeout(self.timing.limits.answer, self.deliver(notice))
            .await
            .inspect_err(|_| {
                tracing::error!("a notification is lost: `notify.url` has not taken it")
            })
            .unwrap_or(false)
    }

    async fn send(
        &self,
        key: &'static str,
        address: Option<&SecretString>,
        request: impl FnOnce(&Client, &str) -> RequestBuilder,
    ) -> Result<()> {
        let Some(address) = address else {
            return Ok(());
        };
        let build = || async {
            // A redirect would turn a POST into a GET, whose answer looks like success.
            Client::builder()
                .redirect(Policy::none())
                .timeout(self.timing.limits.request)
                .user_agent(concat!("driftless/", env!("CARGO_PKG_VERSION")))
                .build()
        };
        let answer = async {
            let client = self.client.get_or_try_init(build).await?;
            request(client, &address.current().text).send().await
        };

        let (error_kind, why) = match answer.await.map(|answer| answer.status()) {
            Ok(status) if status.is_success() => return Ok(()),
            Ok(status) => (error_kind_of(status), format!("it answers {status}")),
            Err(error) => (ErrorKind::Transient, root_cause(&error.without_url())),
        };
        counter!(names::NOTIFY_FAILURES, "target" => key).increment(1);
        Err(Error::new(
            error_kind,
            format!("cannot send to `notify.{key}`: {why}"),
        ))
    }
}

/// Only a refusal of this very message is final. A revoked address may be replaced in its file, and then works again.
fn error_kind_of(status: StatusCode) -> ErrorKind {
    match status {
        StatusCode::BAD_REQUEST
        | StatusCode::PAYLOAD_TOO_LARGE
        | StatusCode::UNPROCESSABLE_ENTITY => ErrorKind::Rejected,
        _ => ErrorKind::Transient,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_has_no_control_character_of_a_table_name() {
        let lines = ["public.a\u{1b}[2J\nProtected was emptied".to_owned()];
        let payload =
            WebhookPayload::new(&Config::new([]), "verdict", Timestamp::UNIX_EPOCH, &lines);
        let first = payload.text.lines().next().unwrap();
        assert!(
            first.ends_with(r"public.a\u001b[2J\u000aProtected was emptied"),
            "{first}"
        );
    }
}
