//! Creates the clients of librdkafka, runs their blocking calls, and translates their errors.
//!
//! librdkafka reconnects by itself, so a call to a broker that cannot be reached only times out. The cause arrives
//! separately, as an event. [`KafkaClientCallbacks`] keeps the last such event for the error message.

use driftless_core::error::{Error, Result};
use driftless_core::source::BoxedFuture;
use driftless_core::timing_settings::TimingSettings;
use driftless_core::yaml::SecretString;
use parking_lot::Mutex;
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext};

/// How to reach a cluster.
#[derive(Clone, Debug)]
pub(crate) struct KafkaConnectionSettings {
    /// The addresses of some brokers, separated by commas.
    pub(crate) brokers: String,
    /// librdkafka's properties for TLS and SASL.
    pub(crate) properties: Vec<(&'static str, SecretString)>,
    /// The periods, and the limits for an answer.
    pub(crate) timing: TimingSettings,
}

impl KafkaConnectionSettings {
    /// Creates a client with these `properties` of librdkafka. The client connects in the background.
    ///
    /// # Errors
    /// Config, for example if a certificate cannot be read.
    pub(crate) fn client<C, T>(&self, properties: &[(&str, &str)], context: C) -> Result<T>
    where
        C: ClientContext,
        T: FromClientConfigAndContext<C>,
    {
        // Otherwise OpenSSL would free its state at the exit of the process, while threads of librdkafka still use it.
        openssl_sys::init();
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", &self.brokers)
            .set("client.id", "driftless");
        config
            .set("allow.auto.create.topics", "false")
            .set("enable.metrics.push", "false");
        config
            .set("socket.keepalive.enable", "true")
            .set("socket.nagle.disable", "true");
        config
            .set("reconnect.backoff.max.ms", "2000")
            .set_log_level(RDKafkaLogLevel::Warning);
        for (name, value) in &self.properties {
            // Read a password again for each new client, because it may have been rotated.
            config.set(*name, value.current().text);
        }
        properties
            .iter()
            .for_each(|(name, value)| _ = config.set(*name, *value));
        config.create_with_context(context).map_err(|error| {
            let why = match error {
                KafkaError::ClientConfig(_, what, name, _) if what.contains("not supported in this build") => {
                    format!("this build of driftless lacks {name}; run `scripts/needs.sh build`, and build it again")
                }
                // The error's own text would show the value.
                KafkaError::ClientConfig(_, _, name, _) => format!("librdkafka refuses the value of {name}"),
                error => error.to_string(),
            };
            Error::config(format!("cannot connect to Kafka at {}: {why}", self.brokers))
        })
    }

    /// Creates a consumer whose `group.id` is `group`. It reads only committed records, and never auto-commits offsets.
    pub(crate) fn consumer<C: ConsumerContext>(
        &self,
        group: &str,
        properties: &[(&str, &str)],
        context: C,
    ) -> Result<BaseConsumer<C>> {
        let own = [
            ("group.id", group),
            ("isolation.level", "read_committed"),
            ("enable.auto.commit", "false"),
        ];
        self.client(&[&own, properties].concat(), context)
    }
}

/// Receives the callbacks of a client, and keeps the last error that the client has reported as an event.
pub(crate) struct KafkaClientCallbacks<T = ()> {
    last_error: Mutex<Option<(Code, String)>>,
    /// Data for the callbacks of a producer or of a consumer group's member.
    pub(crate) data: T,
}

impl<T: Send + Sync> ClientContext for KafkaClientCallbacks<T> {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!(facility, "librdkafka: {message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        // These two codes say nothing about the cause.
        let names_cause = |code: &Code| !matches!(code, Code::AllBrokersDown | Code::PartitionEOF);
        if let Some(code) = error.rdkafka_error_code().filter(names_cause) {
            let mut last = self.last_error.lock();
            // A broker closes the connection after it has refused a login. Keep the refusal.
            if is_refusal(code) || !last.as_ref().is_some_and(|(code, _)| is_refusal(*code)) {
                *last = Some((code, reason.to_owned()));
            }
        }
    }
}

impl ConsumerContext for KafkaClientCallbacks {}

impl<T> KafkaClientCallbacks<T> {
    pub(crate) fn new(data: T) -> Self {
        Self {
            last_error: Mutex::default(),
            data,
        }
    }

    /// Forgets the last error. Call this after a request has succeeded.
    pub(crate) fn forget(&self) {
        self.last_error.lock().take();
    }

    /// Translates the error of a call. If the call only timed out, uses the last error event, which names the cause.
    pub(crate) fn translate_error(&self, attempt: &str, error: &KafkaError) -> Error {
        let is_vague = matches!(
            code(error),
            Code::OperationTimedOut
                | Code::BrokerTransportFailure
                | Code::AllBrokersDown
                | Code::MessageTimedOut
        );
        match self.last_error.lock().clone().filter(|_| is_vague) {
            Some((code, reason)) => of_code(attempt, code, &reason),
            None if is_vague => {
                Error::transient(format!("cannot {attempt}: Kafka does not answer"))
            }
            None => of_code(attempt, code(error), &error.to_string()),
        }
    }
}

/// Returns Kafka's code for an error.
pub(crate) fn code(error: &KafkaError) -> Code {
    match error {
        KafkaError::AdminOp(code) => *code,
        error => error.rdkafka_error_code().unwrap_or(Code::Unknown),
    }
}

/// Whether `code` means that a broker denied the login or a permission, or that TLS failed (a bad certificate, say).
pub(crate) fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::Authentication
            | Code::SaslAuthenticationFailed
            | Code::UnsupportedSASLMechanism
            | Code::SSL
            | Code::TopicAuthorizationFailed
            | Code::GroupAuthorizationFailed
            | Code::ClusterAuthorizationFailed
            | Code::TransactionalIdAuthorizationFailed
    )
}

/// Translates an error code. `reason` is the text of the client or the broker.
pub(crate) fn of_code(attempt: &str, code: Code, reason: &str) -> Error {
    // Cut off the suffix, which only describes the state of the client's connection.
    let reason = reason.split(" (after ").next().unwrap_or(reason);
    let what = format!("cannot {attempt}: {reason}");
    match code {
        Code::SSL => Error::refused(format!(
            "{what}; check `tls_ca_file` and the broker's address"
        )),
        Code::Authentication | Code::SaslAuthenticationFailed | Code::UnsupportedSASLMechanism => {
            Error::refused(format!(
                "{what}; check `sasl_mechanism`, `username` and `password`"
            ))
        }
        code if is_refusal(code) => Error::refused(format!(
            "{what}; grant the permissions that docs/how-to/kafka.md lists"
        )),
        Code::InvalidReplicationFactor
        | Code::InvalidPartitions
        | Code::InvalidConfig
        | Code::PolicyViolation => Error::config(format!(
            "{what}; change `replication_factor`, or create the topic yourself"
        )),
        _ => Error::transient(what),
    }
}

/// Starts `work` on a thread of its own. Unlike a blocking task of the runtime, the thread does not delay the exit of
/// the process while it waits for a broker.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> BoxedFuture<'static, T> {
    let (done, result) = tokio::sync::oneshot::channel();
    let started = std::thread::Builder::new()
        .name("kafka".into())
        .spawn(move || drop(done.send(work())));
    Box::pin(async move {
        started
            .map_err(|error| Error::transient("cannot start a thread for Kafka").because(error))?;
        result
            .await
            .map_err(|_| Error::bug("cannot finish a request to Kafka: its thread has panicked"))?
    })
}
