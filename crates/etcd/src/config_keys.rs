//! Reads the configuration keys of an etcd backend: Teleport's own keys, and those that driftless adds.
//!
//! Peers become full URLs here, so that all other code sees one form. Unless `insecure` is set, each peer's certificate
//! is verified, and no data crosses a network unencrypted.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::convert::column_reader::{ColumnReader, ItemColumns};
use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions, PipelineSide,
    SourceCharacteristics, settings_of,
};
use driftless_core::error::Result;
use driftless_core::model::{DataLayout, DatasetKind, is_loopback};
use driftless_core::yaml::ConfigSection;
use serde_json::Value;

use crate::connect::RecentEtcdConnection;
use crate::key_codec::{overlap, span};
use crate::{EtcdOptions, EtcdPipelineSide, open_backend, row_body};

/// The settings of one side.
#[derive(Clone, Debug)]
pub struct EtcdSettings {
    /// The prefix of every key. In Teleport's layout it begins with a slash. In the raw layout it is exactly as
    /// configured. `None`: this is a raw destination that uses the source's prefix.
    pub prefix: Option<String>,
    /// All other options, without stream and prefix.
    pub options: EtcdOptions,
    /// The connection with which each opening of this side begins.
    pub recent: RecentEtcdConnection,
}

/// The prefix of driftless' own records in a destination. It never holds data.
const OURS: &str = "/driftless/";

pub(crate) fn read(
    keys: ConfigSection<'_>,
    side: PipelineSide,
    dataset: DatasetKind,
) -> Result<Arc<dyn EndpointSettings>> {
    // These control Teleport's own cache and client pool.
    keys.accept(&["buffer_size", "client_pool_size"]);
    let layout = dataset.layout();
    let insecure = keys.boolean("insecure")?.unwrap_or(false);
    let file = |key| {
        Ok(keys
            .text(key)?
            .filter(|path| !path.is_empty())
            .map(PathBuf::from))
    };
    let both = |one: &'static str, other: &'static str, has_one: bool, has_other: bool| match (
        has_one, has_other,
    ) {
        (true, false) => Err(keys.wrong(one, format!("needs `{other}` beside it"))),
        (false, true) => Err(keys.wrong(other, format!("needs `{one}` beside it"))),
        _ => Ok(()),
    };
    let mut options = EtcdOptions::new("", EtcdPipelineSide::Source, &peers(&keys, insecure)?, "");
    options.timing = keys.context.timing;
    let prefix = prefix(&keys, layout, side)?;
    options.layout = layout;
    options.insecure = insecure;
    let certificate = file("tls_cert_file")?;
    let key = file("tls_key_file")?;
    options.authorities = file("tls_ca_file")?;
    let user = keys.text("username")?.filter(|name| !name.is_empty());
    let password = file("password_file")?;
    options.dial_timeout = dial_timeout(&keys)?.unwrap_or(options.timing.limits.connect);
    let bytes = keys.number("etcd_max_client_msg_size_bytes", 0, i64::from(i32::MAX))?;
    options.max_message = bytes
        .and_then(|bytes| usize::try_from(bytes).ok())
        .filter(|bytes| *bytes > 0);
    let budget = keys
        .number("lease_budget", 1, 100_000)?
        .and_then(|requests| u32::try_from(requests).ok());
    options.lease_budget = budget.unwrap_or(options.lease_budget);
    both(
        "tls_cert_file",
        "tls_key_file",
        certificate.is_some(),
        key.is_some(),
    )?;
    both(
        "username",
        "password_file",
        user.is_some(),
        password.is_some(),
    )?;
    options.identity = certificate.zip(key);
    options.user = user.zip(password);
    keys.finish()?;
    Ok(Arc::new(EtcdSettings {
        prefix,
        options,
        recent: RecentEtcdConnection::default(),
    }))
}

impl EndpointSettings for EtcdSettings {
    fn registration(&self) -> &'static BackendRegistration {
        &crate::REGISTRATION
    }

    fn layout(&self) -> DataLayout {
        self.options.layout
    }

    fn as_source(&self, source: &dyn EndpointSettings) -> Option<Arc<dyn EndpointSettings>> {
        let prefix = self
            .prefix
            .clone()
            .or(settings_of::<Self>(source)?.prefix.clone());
        Some(Arc::new(Self {
            prefix,
            ..self.clone()
        }))
    }

    fn columns(&self) -> Option<Arc<dyn ColumnReader>> {
        Some(Arc::new(ItemColumns(row_body::to_item)))
    }

    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        settings_of::<Self>(other)
            .is_some_and(|other| self.prefix == other.prefix && self.options == other.options)
    }

    /// Source and destination may be the same cluster if their prefixes do not overlap.
    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str> {
        let other = settings_of::<Self>(other)?;
        let is_one = self
            .options
            .peers
            .iter()
            .any(|peer| other.options.peers.contains(peer));
        (is_one && !self.is_apart(other)).then_some("keys of one cluster")
    }

    fn traits(&self) -> SourceCharacteristics {
        let extent = self
            .prefix
            .iter()
            .map(|prefix| format!("prefix {prefix:?}"))
            .collect();
        SourceCharacteristics {
            forgets: true,
            lacks_commit_times: true,
            extent,
            ..SourceCharacteristics::default()
        }
    }

    /// Returns the destination's prefix as text. driftless records it, and refuses to continue if the prefix changes
    /// later. Otherwise it would write a second copy under the new prefix, and never delete the first.
    fn written_part(&self, source: &dyn EndpointSettings) -> String {
        let source =
            settings_of::<Self>(source).map(|source| source.prefix.as_deref().unwrap_or_default());
        self.prefix
            .as_deref()
            .or(source)
            .map_or_else(String::new, |prefix| format!(", under {prefix:?}"))
    }

    fn storage(&self) -> Vec<(&'static str, Value)> {
        let EtcdOptions {
            peers,
            identity,
            authorities,
            user,
            insecure,
            max_message,
            ..
        } = &self.options;
        let mut keys = vec![
            ("peers", peers.as_slice().into()),
            ("prefix", self.prefix.as_deref().into()),
        ];
        let mut file = |key, path: &Path| keys.push((key, path.display().to_string().into()));
        if let Some((certificate, private)) = identity {
            file("tls_cert_file", certificate);
            file("tls_key_file", private);
        }
        authorities
            .iter()
            .for_each(|path| file("tls_ca_file", path));
        user.iter()
            .for_each(|(_, path)| file("password_file", path));
        keys.extend(
            user.iter()
                .map(|(name, _)| ("username", name.as_str().into())),
        );
        keys.extend(insecure.then(|| ("insecure", true.into())));
        keys.extend(max_message.map(|bytes| ("etcd_max_client_msg_size_bytes", bytes.into())));
        keys
    }

    fn close_idle(&self) {
        self.recent.close();
    }

    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSource> {
        open_backend::source(self, pipeline)
    }

    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink> {
        open_backend::sink(self, pipeline)
    }
}

impl EtcdSettings {
    /// Returns whether the two prefixes do not overlap, so that source and destination can share one cluster.
    pub(crate) fn is_apart(&self, other: &Self) -> bool {
        let ours = self.prefix.as_deref();
        let theirs = other.prefix.as_deref();
        let (ours, theirs) = (
            ours.or(theirs).unwrap_or_default(),
            theirs.or(ours).unwrap_or_default(),
        );
        !overlap(&span(self.layout(), ours), &span(other.layout(), theirs))
    }
}

fn peers(keys: &ConfigSection<'_>, insecure: bool) -> Result<Vec<String>> {
    const EXPECTED: &str = "must be a list of addresses such as [\"https://etcd-1:2379\"]";
    let named = keys.texts("peers")?.unwrap_or_default();
    if named.is_empty() {
        // The error can name the key's line only if the key is there.
        return Err(if keys.has("peers") {
            keys.wrong("peers", EXPECTED)
        } else {
            keys.missing(
                "peers",
                "a list of addresses such as [\"https://etcd-1:2379\"]",
            )
        });
    }
    let mut peers = Vec::with_capacity(named.len());
    for text in named {
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => (scheme, rest),
            Some(_) => return Err(keys.wrong("peers", EXPECTED)),
            None => (if insecure { "http" } else { "https" }, text.as_str()),
        };
        let (host, port) = address(rest).ok_or_else(|| keys.wrong("peers", EXPECTED))?;
        if scheme == "http" && !insecure && !is_loopback(host) {
            let what = "names a peer on another machine with `http://`, which sends secrets unencrypted; use \
                        `https://`, or set `insecure: true`";
            return Err(keys.wrong("peers", what));
        }
        let peer = format!("{scheme}://{host}:{port}");
        if !peers.contains(&peer) {
            peers.push(peer);
        }
    }
    if peers.iter().any(|peer| peer.starts_with("http:")) && keys.has_value("tls_cert_file") {
        let what = "has no effect on an `http://` address in `peers`; use `https://` there";
        return Err(keys.wrong("tls_cert_file", what));
    }
    Ok(peers)
}

/// Returns host and port of an address without a scheme. The default is etcd's own port.
fn address(text: &str) -> Option<(&str, u16)> {
    let text = text.strip_suffix('/').unwrap_or(text);
    let name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let (host, rest) = match text.strip_prefix('[') {
        Some(inner) => {
            let end = inner.find(']')?;
            inner[..end].parse::<std::net::Ipv6Addr>().ok()?;
            text.split_at(end + 2)
        }
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = match rest.strip_prefix(':') {
        Some(port) => port.parse().ok().filter(|port| *port > 0)?,
        None if rest.is_empty() => 2379,
        None => return None,
    };
    let plain = host.starts_with('[') || (!host.is_empty() && host.chars().all(name));
    plain.then_some((host, port))
}

fn prefix(
    keys: &ConfigSection<'_>,
    layout: DataLayout,
    side: PipelineSide,
) -> Result<Option<String>> {
    const MEANING: &str = "the beginning of every key, such as /teleport/";
    let prefix = match (layout, side) {
        (DataLayout::Cluster, _) => {
            let prefix = keys.required("prefix", MEANING)?;
            // Like Teleport, adds a missing first slash, and leaves the rest as it is, even two slashes.
            Some(if prefix.starts_with('/') {
                prefix
            } else {
                format!("/{prefix}")
            })
        }
        (DataLayout::Raw, PipelineSide::Sink) => keys.text("prefix")?,
        (DataLayout::Raw, _) => Some(keys.text("prefix")?.ok_or_else(|| {
            keys.missing(
                "prefix",
                "the beginning of every key to copy; \"\" copies every key of the cluster",
            )
        })?),
    };
    // In Teleport's layout, the rest of a key begins with a slash.
    let after = if layout == DataLayout::Cluster {
        "/"
    } else {
        ""
    };
    if prefix
        .as_ref()
        .is_some_and(|prefix| format!("{prefix}{after}").starts_with(OURS))
    {
        return Err(keys.wrong(
            "prefix",
            format!("is under {OURS}, where driftless keeps its own records"),
        ));
    }
    Ok(prefix)
}

fn dial_timeout(keys: &ConfigSection<'_>) -> Result<Option<Duration>> {
    // Teleport takes a number of nanoseconds, and 0 for its default.
    if let Ok(Some(nanos)) = keys.number("dial_timeout", 0, i64::MAX)
        && (nanos == 0 || nanos >= 1_000_000)
    {
        return Ok((nanos > 0).then(|| Duration::from_nanos(nanos.unsigned_abs())));
    }
    match keys.duration("dial_timeout")? {
        Some(Duration::ZERO) => Err(keys.wrong("dial_timeout", "must be longer than 0s")),
        timeout => Ok(timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_a_host_with_an_optional_port() {
        for (text, wanted) in [
            ("a", Some(("a", 2379))),
            ("a:1", Some(("a", 1))),
            (
                "etcd-1.example.com:2379/",
                Some(("etcd-1.example.com", 2379)),
            ),
            ("[::1]:9", Some(("[::1]", 9))),
            ("[::1]", Some(("[::1]", 2379))),
            ("user:secret@a:1", None),
            ("a:0", None),
            ("a:70000", None),
            ("a/v3", None),
            ("", None),
            (":1", None),
            ("[::1", None),
            ("[planted]", None),
        ] {
            assert_eq!(address(text), wanted, "{text}");
        }
    }
}
