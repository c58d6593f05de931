//! Reads one side of a pipeline that copies objects. Its `uri` has the form of Teleport's `audit_sessions_uri`.

use std::fmt;
use std::path::{Path, PathBuf};

use driftless_core::error::Result;
use driftless_core::model::is_loopback;
use driftless_core::timing_settings::TimingSettings;
use driftless_core::yaml::{ConfigSection, SecretString, yaml_tree};
use percent_encoding::percent_decode_str;

use crate::object_layout::{ObjectLayout, is_portable};

/// The `type` of a side that holds objects.
pub const TYPE: &str = "objects";

const EXPECTED: &str = "an address that begins with s3://, gs://, azblob:// or file://";

/// The URI options that driftless either uses or can safely ignore. For any other option, driftless tells the user that
/// the option is ignored.
const OPTIONS: [&str; 15] = [
    "complete_initiators",
    "container",
    "credentialsPath",
    "disablesse",
    "endpoint",
    "expected_bucket_owner",
    "inprogress_container",
    "insecure",
    "path",
    "projectID",
    "region",
    "session_container",
    "sse_kms_key",
    "use_fips_endpoint",
    "use_s3_virtual_style_addressing",
];

/// The settings of one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectEndpointSettings {
    /// What the side holds.
    pub layout: ObjectLayout,
    /// The bucket or the folder.
    pub location: ObjectLocation,
    /// The prefix of all names in a bucket. Empty, or ends with a slash.
    pub prefix: String,
    /// The URI, as the configuration has it. It holds no secret.
    pub uri: String,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
}

/// A bucket or a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectLocation {
    /// A folder of this machine.
    Folder(PathBuf),
    /// A bucket of Amazon S3, or of a store with the same protocol.
    S3(S3Location),
    /// A bucket of Google Cloud Storage.
    Gcs {
        /// The bucket's name.
        bucket: String,
        /// A file with the key of a service account.
        credentials: Option<String>,
        /// The address of an emulator, which needs no credentials.
        endpoint: Option<String>,
    },
    /// A container of Azure Blob Storage.
    Azure {
        /// The storage account.
        account: String,
        /// The address of the account.
        endpoint: String,
        /// The container's name.
        container: String,
    },
}

/// A bucket of S3.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct S3Location {
    /// The bucket's name.
    pub bucket: String,
    /// The region. If `None`, it comes from the environment, the profile or the machine.
    pub region: Option<String>,
    /// The URL to send requests to. `None`: the default endpoint of the region.
    pub endpoint: Option<String>,
    /// Whether the bucket's name goes into the host name of `endpoint`, and not into the path.
    pub is_virtual_host: bool,
    /// Whether to use the region's FIPS address.
    pub is_fips: bool,
    /// Whether requests to another machine may be unencrypted.
    pub insecure: bool,
    /// The KMS key for new objects. `None`: the bucket's default encryption.
    pub kms_key: Option<String>,
    /// A profile of the shared configuration files.
    pub profile: Option<String>,
    /// The ARN of a role to assume.
    pub role_arn: Option<String>,
    /// An access key and its secret, for example of a store outside AWS.
    pub keys: Option<(SecretString, SecretString)>,
    /// The id of the account that must own the bucket. `None`: at AWS, that of the credentials.
    pub owner: Option<String>,
    /// Whether it holds a backup, which proves its own origin, and so may be read in any account.
    pub is_backup: bool,
}

impl fmt::Display for ObjectEndpointSettings {
    /// Writes the side's name in messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = format!("/{}", self.prefix);
        let path = path.trim_end_matches('/');
        match &self.location {
            ObjectLocation::Folder(folder) => write!(f, "file://{}", folder.display()),
            ObjectLocation::S3(S3Location { bucket, .. }) => write!(f, "s3://{bucket}{path}"),
            ObjectLocation::Gcs { bucket, .. } => write!(f, "gs://{bucket}{path}"),
            ObjectLocation::Azure {
                account, container, ..
            } => write!(f, "azblob://{account}/{container}{path}"),
        }
    }
}

impl ObjectEndpointSettings {
    /// Reads the keys of `src` or `dst`.
    pub fn read(keys: ConfigSection<'_>) -> Result<Self> {
        keys.accept(&["type"]);
        if keys.own("layout").is_some_and(|node| {
            node.value
                .json()
                .as_str()
                .is_some_and(|word| word.starts_with("audit"))
        }) {
            return Err(keys.wrong(
                "type",
                "must be `files` for an audit log, with `layout: audit` and `data_dir` or `path`",
            ));
        }
        let layout = keys
            .choice("layout", &ObjectLayout::WORDS)?
            .unwrap_or_default();
        Self::read_location(keys, layout)
    }

    /// Reads `uri` and the credentials, and refuses all keys that are still unread.
    pub fn read_location(keys: ConfigSection<'_>, layout: ObjectLayout) -> Result<Self> {
        let mut settings = Self::parse(&keys.required("uri", EXPECTED)?, layout)
            .map_err(|why| keys.wrong("uri", why))?;
        settings.timing = keys.context.timing;
        let options = BucketUri::split(&settings.uri).map_or("", |uri| uri.options);
        let names = options
            .split(['&', '#'])
            .filter_map(|pair| Some(yaml_tree::shown(pair.split_once('=')?.0)));
        for name in names.filter(|name| !name.is_empty() && !OPTIONS.contains(name)) {
            keys.context.note(
                keys.line_of("uri"),
                format!("driftless ignores the option `{name}` in `uri`"),
            );
        }
        if let ObjectLocation::S3(s3) = &mut settings.location {
            s3.profile = keys.text("profile")?;
            s3.role_arn = keys.text("role_arn")?;
            s3.keys = match keys.secret("access_key")? {
                Some(id) => Some((
                    id,
                    keys.required_secret("secret_key", "the secret of `access_key`")?,
                )),
                None => None,
            };
        }
        keys.finish()?;
        Ok(settings)
    }

    /// Parses a URI. Ignores options that only Teleport needs.
    ///
    /// # Errors
    /// A phrase such as "must have an absolute path", which the caller puts after the name of the configuration key.
    /// The phrase never quotes the URI.
    pub fn parse(uri: &str, layout: ObjectLayout) -> Result<Self, String> {
        let mut parts = BucketUri::split(uri).ok_or_else(|| format!("must be {EXPECTED}"))?;
        // The start of a password can look like a port.
        let has_password = parts.host.contains(':') && uri.contains('@');
        if parts.scheme != "file" && (has_password || !is_host(parts.host)) {
            return Err(
                "must name a bucket or a host after `://`, without a user or a password".to_owned(),
            );
        }
        let (location, prefix) = match parts.scheme {
            "file" if parts.host.is_empty() && parts.path.len() > 1 => {
                (ObjectLocation::Folder(parts.path.into()), String::new())
            }
            "file" => {
                return Err(
                    "must have an absolute path, such as file:///var/lib/teleport/log".to_owned(),
                );
            }
            "s3" => (parts.s3(layout)?, parts.path),
            // Teleport has no URI for a backup, so these take the usual forms.
            "gs" if layout != ObjectLayout::Recordings && parts.path.len() > 1 => {
                let prefix = std::mem::take(&mut parts.path);
                (parts.gcs()?, prefix)
            }
            "azblob" | "azblob-http" if layout == ObjectLayout::Backup => {
                let container = parts
                    .option("container")
                    .or(parts.option("session_container"));
                let expected = "must name a container, such as azblob://account.blob.core.windows.net?container=backups";
                (
                    parts.azure(container.ok_or(expected)?)?,
                    parts.option("path").unwrap_or_default(),
                )
            }
            // Teleport ignores the path in gs://bucket/records, and reads only the option.
            "gs" => (parts.gcs()?, parts.option("path").unwrap_or_default()),
            "azblob" | "azblob-http" => (
                parts.azure(
                    parts
                        .option("session_container")
                        .unwrap_or_else(|| "session".to_owned()),
                )?,
                String::new(),
            ),
            _ => return Err(format!("must be {EXPECTED}")),
        };
        let prefix = match prefix.trim_matches('/') {
            "" => String::new(),
            prefix if is_portable(prefix) => format!("{prefix}/"),
            _ => {
                return Err(
                    "has a path with `//`, `.` or `..` in it; remove these parts".to_owned(),
                );
            }
        };
        Ok(Self {
            layout,
            location,
            prefix,
            uri: uri.to_owned(),
            timing: TimingSettings::default(),
        })
    }

    /// Returns the subfolder `name` of a backup, which needs no escaping in a URI.
    #[must_use]
    pub fn child(&self, name: &str, layout: ObjectLayout) -> Self {
        let mut child = Self {
            layout,
            ..self.clone()
        };
        match &mut child.location {
            ObjectLocation::Folder(path) => path.push(name),
            _ => child.prefix += &format!("{name}/"),
        }

        let (base, options) = self.uri.split_once(['?', '#']).unwrap_or((&self.uri, ""));
        let mut options: Vec<_> = options
            .split(['&', '#'])
            .filter(|pair| !pair.is_empty())
            .map(str::to_owned)
            .collect();
        child.uri = base.to_owned();
        match options.iter_mut().find(|pair| pair.starts_with("path=")) {
            Some(path) => *path = format!("{}/{name}", path.trim_end_matches('/')),
            None if matches!(self.location, ObjectLocation::Azure { .. }) => {
                options.push(format!("path={name}"))
            }
            None => child.uri = format!("{}/{name}", base.trim_end_matches('/')),
        }
        if !options.is_empty() {
            child.uri += &format!("?{}", options.join("&"));
        }
        child
    }

    /// Returns whether a listing of one side would include the objects of the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other) || other.contains(self)
    }

    fn contains(&self, other: &Self) -> bool {
        let rest = match (&self.location, &other.location) {
            (ObjectLocation::Folder(ours), ObjectLocation::Folder(theirs)) => {
                theirs.strip_prefix(ours).ok().and_then(Path::to_str)
            }
            (ObjectLocation::S3(a), ObjectLocation::S3(b))
                if (&a.bucket, &a.endpoint) == (&b.bucket, &b.endpoint) =>
            {
                other.prefix.strip_prefix(&self.prefix)
            }
            (ours, theirs) => other
                .prefix
                .strip_prefix(&self.prefix)
                .filter(|_| ours == theirs),
        };
        rest.is_some_and(|rest| {
            rest.is_empty() || self.layout.has_folder(rest.trim_end_matches('/'))
        })
    }
}

/// The parts of a URI.
struct BucketUri<'a> {
    scheme: &'a str,
    host: &'a str,
    path: String,
    /// The query and the fragment. Teleport has Azure's options in the fragment.
    options: &'a str,
}

impl<'a> BucketUri<'a> {
    fn split(uri: &'a str) -> Option<Self> {
        let (scheme, rest) = uri.split_once("://")?;
        let (rest, options) = rest.split_once(['?', '#']).unwrap_or((rest, ""));
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        Some(Self {
            scheme,
            host,
            path: percent_decode_str(path).decode_utf8().ok()?.into_owned(),
            options,
        })
    }

    fn option(&self, name: &str) -> Option<String> {
        let value = self
            .options
            .split(['&', '#'])
            .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
        Some(percent_decode_str(value).decode_utf8_lossy().into_owned())
            .filter(|value| !value.is_empty())
    }

    fn is_set(&self, name: &str) -> bool {
        self.option(name)
            .is_some_and(|value| ["true", "t", "1"].contains(&value.to_ascii_lowercase().as_str()))
    }

    /// Returns the option `endpoint` as a URL.
    fn endpoint(&self) -> Result<Option<String>, String> {
        let Some(text) = self.option("endpoint") else {
            return Ok(None);
        };
        let usual = if self.is_set("insecure") {
            "http"
        } else {
            "https"
        };
        let (scheme, address) = text.split_once("://").unwrap_or((usual, &text));
        self.address(scheme, address.trim_end_matches('/'))
            .map(Some)
    }

    fn address(&self, scheme: &str, host: &str) -> Result<String, String> {
        match scheme {
            _ if !is_host(host) || !["http", "https"].contains(&scheme) => {
                Err("must have an `endpoint` such as https://minio.example.com:9000".to_owned())
            }
            "http" if !is_loopback(host) && !self.is_set("insecure") => Err(
                "names another machine without TLS; use TLS, or add the option `insecure=true`"
                    .to_owned(),
            ),
            _ => Ok(format!("{scheme}://{host}")),
        }
    }

    fn s3(&self, layout: ObjectLayout) -> Result<ObjectLocation, String> {
        let region = self.option("region");
        if !region
            .iter()
            .map(String::as_str)
            .chain([self.host])
            .all(is_name)
        {
            return Err(
                "must have only letters, digits, `.`, `-` and `_` in its bucket and its `region`"
                    .to_owned(),
            );
        }
        let owner = self.option("expected_bucket_owner");
        if owner
            .as_ref()
            .is_some_and(|id| id.len() != 12 || id.parse::<u64>().is_err())
        {
            return Err("must have 12 digits in `expected_bucket_owner`".to_owned());
        }
        Ok(ObjectLocation::S3(S3Location {
            owner,
            is_backup: layout == ObjectLayout::Backup,
            bucket: self.host.to_owned(),
            region,
            endpoint: self.endpoint()?,
            is_virtual_host: self.is_set("use_s3_virtual_style_addressing"),
            is_fips: self.is_set("use_fips_endpoint"),
            insecure: self.is_set("insecure"),
            kms_key: self
                .option("sse_kms_key")
                .filter(|_| !self.is_set("disablesse")),
            ..S3Location::default()
        }))
    }

    fn gcs(&self) -> Result<ObjectLocation, String> {
        let bucket = self.host.to_owned();
        let credentials = self.option("credentialsPath");
        Ok(ObjectLocation::Gcs {
            bucket,
            credentials,
            endpoint: self.endpoint()?,
        })
    }

    fn azure(&self, container: String) -> Result<ObjectLocation, String> {
        let address = self.address(
            if self.scheme == "azblob" {
                "https"
            } else {
                "http"
            },
            self.host,
        )?;
        // An emulator has the account in the path, and Azure has it in the host name.
        let (account, endpoint) = match self.path.trim_matches('/') {
            "" => (
                self.host.split(['.', ':']).next().unwrap_or_default(),
                address,
            ),
            account => (account, format!("{address}/{account}")),
        };
        if !is_name(account) || !is_name(&container) {
            return Err(
                "must name an account, such as azblob://account.blob.core.windows.net".to_owned(),
            );
        }
        Ok(ObjectLocation::Azure {
            account: account.to_owned(),
            endpoint,
            container,
        })
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
}

/// Returns whether `text` is a host name or an IP address, with or without a port.
fn is_host(text: &str) -> bool {
    let has_port = |(host, port): (&str, &str)| is_name(host) && port.parse::<u16>().is_ok();
    is_name(text)
        || text.split_once(':').is_some_and(has_port)
        || text.parse::<std::net::SocketAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(uri: &str) -> ObjectEndpointSettings {
        ObjectEndpointSettings::parse(uri, ObjectLayout::Recordings).unwrap()
    }

    #[test]
    fn uris_of_teleport_are_understood() {
        for (uri, name) in [
            (
                "s3://bucket/a%20b/c/?region=us-east-1&acl=private",
                "s3://bucket/a b/c",
            ),
            (
                "gs://bucket?projectID=p&path=records",
                "gs://bucket/records",
            ),
            ("gs://bucket/records?projectID=p", "gs://bucket"),
            (
                "azblob://account.blob.core.windows.net#session_container=s",
                "azblob://account/s",
            ),
            (
                "azblob-http://127.0.0.1:10000/devstoreaccount1",
                "azblob://devstoreaccount1/session",
            ),
            (
                "file:///var/lib/teleport/log/records",
                "file:///var/lib/teleport/log/records",
            ),
        ] {
            assert_eq!(parsed(uri).to_string(), name);
        }
        let location = parsed("s3://b?endpoint=minio:9000&insecure=true&sse_kms_key=k").location;
        let ObjectLocation::S3(s3) = location else {
            panic!()
        };
        assert_eq!(
            (s3.endpoint.as_deref(), s3.kms_key.as_deref()),
            (Some("http://minio:9000"), Some("k"))
        );
    }

    #[test]
    fn wrong_uris_are_refused_without_quoting_them() {
        for (uri, why) in [
            ("/var/lib/teleport", "must be an address"),
            ("ftp://host/a", "must be an address"),
            ("s3://user:planted-secret@bucket", "without a user"),
            ("s3://bucket?endpoint=http://minio:9000", "without TLS"),
            (
                "s3://bucket?endpoint=https://a:99999",
                "must have an `endpoint`",
            ),
            ("s3://bucket?region=a/b", "its `region`"),
            ("s3://bucket/a/../b", "remove these parts"),
            ("file://var/lib", "absolute path"),
        ] {
            let said = ObjectEndpointSettings::parse(uri, ObjectLayout::Recordings).unwrap_err();
            assert!(
                said.contains(why) && !said.contains("planted"),
                "{uri}: {said}"
            );
        }
    }

    #[test]
    fn side_contains_the_folders_that_its_layout_lists() {
        let raw = |uri| ObjectEndpointSettings::parse(uri, ObjectLayout::Raw).unwrap();
        assert!(raw("s3://b/a").contains(&raw("s3://b/a/copy?region=eu-west-1")));
        assert!(raw("file:///a").contains(&raw("file:///a/")));
        assert!(!raw("s3://b/a").contains(&raw("s3://b/ab")));
        assert!(!raw("s3://b?endpoint=one").contains(&raw("s3://b?endpoint=two")));
        assert!(!parsed("s3://b").contains(&parsed("s3://b/copy")));
    }
}
