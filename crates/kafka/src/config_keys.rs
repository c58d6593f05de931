//! Reads the configuration keys of a topic.
//!
//! Unless `insecure` is set, no record crosses a network unencrypted.

use std::sync::Arc;

use driftless_core::encryption_key;
use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions, PipelineSide,
    SourceCharacteristics, settings_of,
};
use driftless_core::error::Result;
use driftless_core::model::{DataLayout, DatasetKind, TopicPartition, is_loopback};
use driftless_core::yaml::{ConfigSection, SecretString};
use serde_json::Value;

use crate::connect::KafkaConnectionSettings;
use crate::open_backend;
use crate::record_format::KafkaRecordFormat;
use crate::record_seal::TopicEncryptionKeys;
use crate::topic::{KafkaTopic, TopicOptions};

/// LIMIT: partitions of a topic. In an applier, each partition needs its own connections and a share of `memory`.
const MAX_PARTITIONS: i64 = 64;
/// LIMIT: characters in the name of a topic. Kafka allows 249, and the state topic's suffix `.driftless` has ten.
const MAX_TOPIC: usize = 239;

/// The settings of one side. An applier has one `KafkaSettings` for each partition (slice) of the topic. They all
/// share one [`KafkaTopic`] and its connections.
#[derive(Debug)]
pub(crate) struct KafkaSettings {
    pub(crate) topic: Arc<KafkaTopic>,
    /// The partition that this side reads; `None` for the whole topic.
    pub(crate) slice: Option<TopicPartition>,
}

pub(crate) fn read(
    keys: ConfigSection<'_>,
    side: PipelineSide,
    dataset: DatasetKind,
) -> Result<Arc<dyn EndpointSettings>> {
    let topic = keys.required("topic", "the name of the topic, such as teleport.backend")?;
    if !is_name(&topic) || topic.len() > MAX_TOPIC || topic.ends_with(".driftless") {
        let what = format!(
            "must have 1 to {MAX_TOPIC} letters, digits, `_`, `-` or `.`, and not end in `.driftless`"
        );
        return Err(keys.wrong("topic", what));
    }
    let (misplaced, right_side): (&[_], _) = match side {
        PipelineSide::Source => (
            &["format", "compression", "replication_factor"],
            "`dst` of the pipeline that fills the topic",
        ),
        PipelineSide::Sink => (&["group"], "`src` of a pipeline that applies the topic"),
    };
    if let Some(key) = misplaced.iter().find(|key| keys.has(key)) {
        return Err(keys.wrong(key, format!("belongs in {right_side}")));
    }
    let compressions = ["lz4", "zstd", "gzip", "snappy", "none"].map(|name| (name, name));
    let decode = |text: String| {
        encryption_key::decode(&text)
            .ok_or_else(|| keys.wrong("key", format!("must be {}", encryption_key::FORM)))
    };
    let key = keys
        .text("key")?
        .map(decode)
        .transpose()?
        .map(|bytes| Arc::new(TopicEncryptionKeys::new(&bytes)));
    let format = match (
        keys.choice("format", &KafkaRecordFormat::NAMES)?,
        key.is_some() && dataset.layout() == DataLayout::Cluster,
    ) {
        (format, false) => format.unwrap_or_default(),
        (None | Some(KafkaRecordFormat::Binary), true) => KafkaRecordFormat::Binary,
        (Some(_), true) => {
            return Err(keys.wrong(
                "format",
                "must be `binary`, because `key` encrypts a cluster's records",
            ));
        }
    };
    let options = TopicOptions {
        connection: connection(&keys)?,
        topic,
        layout: dataset.layout(),
        partitions: keys
            .number("partitions", 1, MAX_PARTITIONS)?
            .map_or(8, |count| count as u16),
        replication_factor: keys
            .number("replication_factor", 1, 32)?
            .map(|count| count as i32),
        format,
        key,
        compression: keys.choice("compression", &compressions)?.unwrap_or("lz4"),
        group: keys.text("group")?,
    };
    if options
        .group
        .as_deref()
        .is_some_and(|group| !is_name(group))
    {
        return Err(keys.wrong("group", "must have only letters, digits, `_`, `-` or `.`"));
    }
    keys.finish()?;
    Ok(Arc::new(KafkaSettings {
        topic: Arc::new(KafkaTopic::new(options)),
        slice: None,
    }))
}

fn is_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    !matches!(name, "" | "." | "..") && name.chars().all(is_plain)
}

fn connection(keys: &ConfigSection<'_>) -> Result<KafkaConnectionSettings> {
    const BROKERS: &str = "a list of addresses such as [\"kafka-1:9093\"]";
    let brokers = keys
        .texts("brokers")?
        .ok_or_else(|| keys.missing("brokers", BROKERS))?;
    let is_address = |text: &String| {
        let is_host = |host: &str| !host.is_empty() && !host.contains([',', '/', '@', ' ']);
        text.rsplit_once(':')
            .is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
    };
    if brokers.is_empty() || !brokers.iter().all(is_address) {
        return Err(keys.wrong("brokers", format!("must be {BROKERS}")));
    }
    let mut properties = Vec::new();
    let files = [
        ("tls_ca_file", "ssl.ca.location"),
        ("tls_cert_file", "ssl.certificate.location"),
        ("tls_key_file", "ssl.key.location"),
    ];
    for (key, property) in files {
        properties.extend(
            keys.text(key)?
                .map(|path| (property, SecretString::new(path))),
        );
    }
    if keys.has_value("tls_cert_file") != keys.has_value("tls_key_file") {
        let key = if keys.has_value("tls_cert_file") {
            "tls_cert_file"
        } else {
            "tls_key_file"
        };
        return Err(keys.wrong(
            key,
            "works only as a pair: set both `tls_cert_file` and `tls_key_file`",
        ));
    }
    let insecure = keys.boolean("insecure")?.unwrap_or(false);
    if insecure && !properties.is_empty() {
        return Err(keys.wrong(
            "insecure",
            "turns TLS off, so the `tls_` keys have no effect; remove it or those keys",
        ));
    }
    let has_tls =
        !properties.is_empty() || !(insecure || brokers.iter().all(|broker| is_loopback(broker)));
    let login = login(keys)?;
    let protocol = match (login.is_empty(), has_tls) {
        (true, false) => "plaintext",
        (true, true) => "ssl",
        (false, false) => "sasl_plaintext",
        (false, true) => "sasl_ssl",
    };
    properties.extend(login);
    properties.push(("security.protocol", SecretString::new(protocol)));
    Ok(KafkaConnectionSettings {
        brokers: brokers.join(","),
        properties,
        timing: keys.context.timing,
    })
}

/// Returns librdkafka's properties for a login with SASL. The list is empty if `sasl_mechanism` is not set.
fn login(keys: &ConfigSection<'_>) -> Result<Vec<(&'static str, SecretString)>> {
    let names = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"].map(|name| (name, name));
    let Some(mechanism) = keys.choice("sasl_mechanism", &names)? else {
        return match ["username", "password", "token_url", "scope"]
            .into_iter()
            .find(|key| keys.has(key))
        {
            Some(key) => Err(keys.wrong(key, "needs `sasl_mechanism` beside it")),
            None => Ok(Vec::new()),
        };
    };
    let plain = |text: &str| SecretString::new(text.to_owned());
    let user = plain(&keys.required(
        "username",
        "the name of the user, or the client id for OAUTHBEARER",
    )?);
    let password = keys.required_secret(
        "password",
        "the user's password, or the client secret for OAUTHBEARER",
    )?;
    if mechanism != "OAUTHBEARER" {
        return Ok(vec![
            ("sasl.mechanism", plain(mechanism)),
            ("sasl.username", user),
            ("sasl.password", password),
        ]);
    }
    let url = keys.required(
        "token_url",
        "the address at which the identity provider issues tokens",
    )?;
    let is_local = url
        .strip_prefix("http://")
        .and_then(|rest| rest.split('/').next())
        .is_some_and(is_loopback);
    if !url.starts_with("https://") && !is_local {
        return Err(keys.wrong(
            "token_url",
            "must begin with `https://`, because the request contains the password",
        ));
    }
    let mut properties = vec![
        ("sasl.mechanism", plain(mechanism)),
        ("sasl.oauthbearer.method", plain("oidc")),
        ("sasl.oauthbearer.token.endpoint.url", plain(&url)),
        ("sasl.oauthbearer.client.id", user),
        ("sasl.oauthbearer.client.secret", password),
    ];
    properties.extend(
        keys.text("scope")?
            .map(|scope| ("sasl.oauthbearer.scope", plain(&scope))),
    );
    Ok(properties)
}

impl EndpointSettings for KafkaSettings {
    fn registration(&self) -> &'static BackendRegistration {
        &crate::REGISTRATION
    }

    fn layout(&self) -> DataLayout {
        self.topic.options.layout
    }

    fn is_topic(&self) -> bool {
        true
    }

    fn slices(&self) -> Vec<Arc<dyn EndpointSettings>> {
        let count = self.topic.options.partitions;
        let one = |index| {
            Arc::new(Self {
                topic: Arc::clone(&self.topic),
                slice: Some(TopicPartition { index, count }),
            }) as _
        };
        (0..count).map(one).collect()
    }

    fn slice(&self) -> Option<TopicPartition> {
        self.slice
    }

    /// Returns true only if `other` is this very instance. Pipelines never share a topic's reader: each has its own
    /// consumer group.
    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        std::ptr::addr_eq(self, other)
    }

    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str> {
        // One cluster has many lists of brokers.
        (self.topic.options.topic == settings_of::<Self>(other)?.topic.options.topic)
            .then_some("topic")
    }

    fn traits(&self) -> SourceCharacteristics {
        let one_lane =
            Some("must be 1 for a topic, because each partition is a lane; use more `partitions`");
        SourceCharacteristics {
            one_lane,
            ..SourceCharacteristics::default()
        }
    }

    /// Returns the record format. It must not change, because compaction would keep the old format's records forever.
    fn written_part(&self, _: &dyn EndpointSettings) -> String {
        format!(", as {}", self.topic.options.format.name())
    }

    fn storage(&self) -> Vec<(&'static str, Value)> {
        Vec::new()
    }

    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSource> {
        open_backend::source(self, pipeline)
    }

    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink> {
        open_backend::sink(self, pipeline)
    }
}
