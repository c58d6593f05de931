//! Turns a URI of the command line into the keys of `src` or `dst`.

use driftless_core::endpoint::PipelineSide;
use driftless_core::error::{Error, Result};
use driftless_core::model::DatasetKind;
use driftless_core::yaml::yaml_tree::{YamlNode, YamlValue};
use uuid::Uuid;

use crate::init::config_text::{side_keys, store_of};
use crate::init::store_description::StoreDescription;
use crate::init::store_uri::StoreUri;

/// The parameters that tell apart two stores of one host and path. None is a secret.
const ADDRESS: [&str; 7] = [
    "region",
    "endpoint",
    "projectID",
    "databaseID",
    "host",
    "port",
    "dbname",
];

/// One side of a pipeline that has no file. It may hold a password.
#[derive(Clone)]
pub struct UriEndpoint {
    text: String,
    uri: StoreUri,
    /// The etcd prefix of a cluster, if the URI spells it otherwise.
    cluster_prefix: Option<String>,
}

impl UriEndpoint {
    /// Reads a URI as `restore --to` takes it. Beside the keys of its backend, it may have `layout`, and for PostgreSQL
    /// `tables` with commas between the patterns. These two stand after a `#`.
    ///
    /// # Errors
    /// Config, if it names no backend.
    pub fn parse(text: &str) -> Result<Self> {
        let side = Self {
            text: text.to_owned(),
            uri: StoreUri::parse(text)?,
            cluster_prefix: None,
        };

        let options = side.uri.options();
        if let Some((key, _)) = options
            .iter()
            .find(|(key, _)| !["layout", "tables", "auth_mode"].contains(key))
        {
            return Err(Error::config(format!(
                "it has the unknown option `{key}` after its `#`; there are `layout`, `tables` and `auth_mode`"
            )));
        }

        store_of(text, side.dataset()?.unwrap_or_default())?;
        Ok(side)
    }

    /// Returns the layout that the URI itself asks for.
    ///
    /// # Errors
    /// Config, for an unknown one.
    pub fn dataset(&self) -> Result<Option<DatasetKind>> {
        let options = self.uri.options();
        match options.str("layout") {
            Some("teleport") => Ok(Some(DatasetKind::Cluster)),
            Some("audit") => Ok(Some(DatasetKind::Audit)),
            Some("raw") => Ok(Some(DatasetKind::Raw)),
            Some(_) => Err(Error::config("its `layout` must be teleport, audit or raw")),
            None => Ok(options.has("tables").then_some(DatasetKind::Raw)),
        }
    }

    /// Returns the sides that the URI may mean if it leads to a cluster, the literal one first. Teleport's etcd prefix
    /// may end in a slash or not, and its keys differ accordingly.
    pub fn spellings(&self) -> Vec<Self> {
        let mut all = vec![self.clone()];
        if let Ok(StoreDescription::Etcd(keys)) = store_of(&self.text, DatasetKind::Cluster) {
            let literal = keys.str("prefix").unwrap_or_default();
            let bare = match literal.trim_end_matches('/') {
                "" => "/teleport",
                bare => bare,
            };
            let others = [bare.to_owned(), format!("{bare}/")].into_iter();
            all.extend(
                others
                    .filter(|prefix| prefix != literal)
                    .map(|prefix| Self {
                        cluster_prefix: Some(prefix),
                        ..self.clone()
                    }),
            );
        }
        all
    }

    /// Returns this destination with the prefix of the cluster at `src`, if both URIs have the same path. A standby
    /// finds its items only under the exact prefix.
    #[must_use]
    pub fn spelled_like(mut self, src: &Self) -> Self {
        if self.backend() == src.backend() && self.uri.path == src.uri.path {
            self.cluster_prefix.clone_from(&src.cluster_prefix);
        }
        self
    }

    /// Returns a name for the pipeline between two sides. It stays the same if a password or an option changes.
    pub fn pipeline_name(src: &Self, dst: &Self) -> String {
        let both = format!("{} {}", src.address(), dst.address());
        let digest = Uuid::new_v5(&Uuid::NAMESPACE_URL, both.as_bytes())
            .simple()
            .to_string();
        format!("{}-to-{}-{}", src.backend(), dst.backend(), &digest[..8])
    }

    fn backend(&self) -> &str {
        match &*self.uri.scheme {
            "postgres" => "postgresql",
            other => other,
        }
    }

    fn address(&self) -> String {
        let host = self.uri.host.rsplit('@').next().unwrap_or_default();
        let parameters = self.uri.parameters().only(&ADDRESS).json();
        format!("{}://{host}{} {parameters}", self.backend(), self.uri.path)
    }

    /// Returns the keys of this `side`, if it holds `dataset`.
    ///
    /// # Errors
    /// Config, if its backend cannot hold that.
    pub fn keys(&self, side: PipelineSide, dataset: DatasetKind) -> Result<YamlNode> {
        let store = store_of(&self.text, dataset)?;
        let mut keys = side_keys(&store, dataset);
        if let Some(prefix) = &self.cluster_prefix {
            keys = keys.set_text("prefix", prefix.clone());
        }

        match (&store, dataset, side) {
            (StoreDescription::Postgres(_), DatasetKind::Raw, PipelineSide::Source) => {
                let options = self.uri.options();
                let tables = options.str("tables").unwrap_or("*.*");
                keys = keys.set_texts("tables", tables.split(',').map(str::to_owned));
            }
            // Without a path, a source has all keys, and a destination takes the source's prefix.
            (StoreDescription::Etcd(_), DatasetKind::Raw, PipelineSide::Source)
                if self.uri.path.is_empty() =>
            {
                keys = keys.set_text("prefix", "");
            }
            (StoreDescription::Etcd(_), DatasetKind::Raw, PipelineSide::Sink)
                if self.uri.path.is_empty() =>
            {
                keys = keys.set("prefix", YamlValue::Null);
            }
            _ => {}
        }

        Ok(YamlNode {
            line: 0,
            value: keys.into_value(),
        })
    }
}
