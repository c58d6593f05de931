//! Finds the region, the credentials and the address of an AWS service, for DynamoDB and for S3.
//!
//! Region and credentials come from the configuration. If they are not set there, they come from the places that AWS's
//! own programs use: the environment, shared files, a web identity (IRSA), the container's IAM role, or the machine's
//! IAM role.
//!
//! Each side of a pipeline has its own region and credentials. If a side names a profile, only that profile gives its
//! credentials: the credentials in the environment may be meant for the other side. If the profile and the environment
//! name different regions, `region` must be set.
//!
//! Of driftless, this crate uses only `driftless-core`.
#![warn(unreachable_pub)]

pub mod fault;

use std::time::Duration;

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::meta::region::ProvideRegion;
use aws_config::profile::{ProfileFileCredentialsProvider, ProfileFileRegionProvider};
use aws_config::provider_config::ProviderConfig;
use aws_config::sts::AssumeRoleProvider;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::Credentials;
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider, future};
use aws_types::service_config::ServiceConfigKey;
use driftless_core::error::{Error, Result};
use driftless_core::model::is_loopback;
use tokio::time::timeout;

use self::fault::of_credentials;

/// LIMIT: how long a provider may take to give credentials.
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(20);

/// The configured region and credentials of a source or a destination.
#[derive(Clone, Default)]
pub struct Account {
    /// The resource's name in messages, such as `table cluster`.
    pub resource: String,
    /// The AWS region. If `None`, it comes from the environment, the profile or the machine.
    pub region: Option<String>,
    /// A profile of the shared configuration files. If it is set, only this profile gives credentials.
    pub profile: Option<String>,
    /// The ARN of a role to assume.
    pub role_arn: Option<String>,
    /// An access key and its secret. If `None`, the AWS library looks for credentials in its usual places.
    pub keys: Option<(String, String)>,
    /// Whether requests to another machine may be unencrypted.
    pub insecure: bool,
}

/// Finds the region and the credentials. Loads the credentials right away, so that missing credentials cause a clear
/// error and do not later look like an outage.
///
/// # Errors
/// Config if no region is found. Refused if no credentials are found. Transient if their provider does not answer.
pub async fn find(account: &Account) -> Result<SdkConfig> {
    let mut loader = aws_config::defaults(BehaviorVersion::v2026_01_12());
    if let Some(region) = region(account).await? {
        loader = loader.region(region);
    }
    if let Some(profile) = &account.profile {
        loader = loader.profile_name(profile);
    }
    if let Some((id, secret)) = &account.keys {
        loader =
            loader.credentials_provider(Credentials::new(id, secret, None, None, "configuration"));
    }
    let mut found = loader.load().await;
    match found.region() {
        None => {
            return Err(Error::config(format!(
                "cannot reach {}: no region is known; set `region`, or AWS_REGION in the environment",
                account.resource
            )));
        }
        Some(region) if account.region.is_none() => {
            tracing::info!(resource = account.resource, %region, "`region` is not set; using this region");
        }
        Some(_) => {}
    }
    let by =
        |found: SdkConfig, provider| found.into_builder().credentials_provider(provider).build();
    if account.keys.is_none() {
        let fresh = ReloadingProvider {
            profile: account.profile.clone(),
            region: found.region().cloned(),
        };
        found = by(found, SharedCredentialsProvider::new(fresh));
    }
    if let Some(role) = &account.role_arn {
        endpoint(&found, account, None, "STS")?;
        let role = AssumeRoleProvider::builder(role)
            .session_name("driftless")
            .configure(&found)
            .build()
            .await;
        found = by(found, SharedCredentialsProvider::new(role));
    }
    load_credentials(&found, account).await?;
    Ok(found)
}

/// Returns the environment variables that give another program the region and the current credentials of `account`.
///
/// # Errors
/// As [`find`].
pub async fn variables(account: &Account) -> Result<Vec<(String, String)>> {
    let found = find(account).await?;
    let credentials = load_credentials(&found, account).await?;
    let all = [
        ("AWS_REGION", found.region().map(AsRef::as_ref)),
        ("AWS_ACCESS_KEY_ID", Some(credentials.access_key_id())),
        (
            "AWS_SECRET_ACCESS_KEY",
            Some(credentials.secret_access_key()),
        ),
        ("AWS_SESSION_TOKEN", credentials.session_token()),
    ];
    Ok(all
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())))
        .collect())
}

/// Reloads credentials from the environment, the shared files and the machine each time the AWS client needs them. The
/// default providers read a file only once. They would keep using expired session credentials even after the file was
/// updated.
#[derive(Debug)]
struct ReloadingProvider {
    profile: Option<String>,
    region: Option<Region>,
}

impl ProvideCredentials for ReloadingProvider {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(async {
            let config = ProviderConfig::without_region().with_region(self.region.clone());
            match &self.profile {
                // Do not use the default chain here: it prefers the environment's credentials to those of the profile.
                Some(profile) => {
                    let profile = ProfileFileCredentialsProvider::builder()
                        .profile_name(profile)
                        .configure(&config);
                    profile.build().provide_credentials().await
                }
                None => {
                    // Without this region the chain would look for one, and ask the machine's metadata each time.
                    let chain = DefaultCredentialsChain::builder()
                        .configure(config)
                        .region(self.region.clone());
                    chain.build().await.provide_credentials().await
                }
            }
        })
    }
}

/// Returns the configured region, or else the region of the configured profile. If neither is set, returns `None`, and
/// the AWS library looks for a region.
async fn region(account: &Account) -> Result<Option<Region>> {
    let (None, Some(profile)) = (&account.region, &account.profile) else {
        return Ok(account.region.clone().map(Region::new));
    };
    let own = ProfileFileRegionProvider::builder()
        .profile_name(profile)
        .build()
        .region()
        .await;
    let from_env = EnvironmentVariableRegionProvider::new().region().await;
    match (&own, &from_env) {
        // Do not guess: a copy in the wrong region goes unnoticed until it is needed.
        (Some(own), Some(from_env)) if own != from_env => Err(Error::config(format!(
            "cannot reach {}: profile {profile} names region {own}, but the environment names {from_env}; set `region`",
            account.resource
        ))),
        _ => Ok(own),
    }
}

/// Loads the credentials once, and fails if there are none.
async fn load_credentials(found: &SdkConfig, account: &Account) -> Result<Credentials> {
    let attempt = format!("find credentials for {}", account.resource);
    let why = match (&account.role_arn, &account.profile) {
        (Some(role), _) => {
            format!(
                "assuming role {role} failed; check `role_arn`, its trust policy, and your own credentials"
            )
        }
        (None, Some(profile)) => {
            format!(
                "profile {profile} has no credentials; check `profile`, ~/.aws/config and ~/.aws/credentials"
            )
        }
        (None, None) => {
            "found none; set `profile`, or AWS_* in the environment, or give the machine a role"
                .to_owned()
        }
    };
    let provider = found
        .credentials_provider()
        .ok_or_else(|| Error::config(format!("cannot {attempt}: {why}")))?;
    match timeout(CREDENTIALS_TIMEOUT, provider.provide_credentials()).await {
        Ok(loaded) => loaded.map_err(|error| of_credentials(&attempt, &why, &error)),
        // A `credential_process` may wait for a person's input.
        Err(_) => Err(Error::transient(format!(
            "no answer within {} seconds",
            CREDENTIALS_TIMEOUT.as_secs()
        ))
        .during(attempt)),
    }
}

/// Returns the address for requests to `service`; `None` for the region's own address. `named` is the configured
/// address, already validated. If `named` is `None`, uses the address from the environment or the profile.
///
/// # Errors
/// Config, if the address from the environment or the profile would send secrets unencrypted to another machine.
pub fn endpoint(
    found: &SdkConfig,
    account: &Account,
    named: Option<&String>,
    service: &str,
) -> Result<Option<String>> {
    if let Some(named) = named {
        return Ok(Some(named.clone()));
    }
    let key = ServiceConfigKey::builder()
        .service_id(service)
        .env("AWS_ENDPOINT_URL")
        .profile("endpoint_url")
        .build();
    let key = key.map_err(|_| {
        Error::bug("cannot look for an endpoint: the key for the lookup is incomplete")
    })?;
    let own = found
        .service_config()
        .and_then(|places| places.load_config(key));
    let Some(url) = own.or_else(|| found.endpoint_url().map(str::to_owned)) else {
        return Ok(None);
    };
    // Parsers disagree about the host of such a URL, and errors name the host.
    if url.contains('@') {
        return Err(Error::config(format!(
            "cannot reach {}: the endpoint for {service} has a user or a password; remove them from AWS_ENDPOINT_URL \
             in the environment, or from `endpoint_url` in the profile",
            account.resource
        )));
    }
    if !account.insecure && is_cleartext(&url) {
        return Err(Error::config(format!(
            "cannot reach {}: the endpoint for {service} is a remote `http://` address, which sends secrets \
             unencrypted; the address comes from AWS_ENDPOINT_URL in the environment or `endpoint_url` in the profile; \
             use `https://`, or set `insecure: true`",
            account.resource
        )));
    }
    Ok(Some(url))
}

/// Whether requests to `url` would send secrets unencrypted to another machine.
fn is_cleartext(url: &str) -> bool {
    parts(url).is_some_and(|(scheme, address)| {
        scheme.eq_ignore_ascii_case("http") && !is_loopback(address)
    })
}

/// Splits a URL into its scheme and its host with port.
pub fn parts(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    Some((scheme, rest.split(['/', '?', '#']).next()?))
}

/// Returns the AWS partition (group of regions) of `region`, for use in an ARN: `aws-cn` for `cn-north-1`.
pub fn partition(region: &str) -> &'static str {
    match region {
        region if region.starts_with("cn-") => "aws-cn",
        region if region.starts_with("us-gov-") => "aws-us-gov",
        region if region.starts_with("eusc-") => "aws-eusc",
        region if region.starts_with("us-iso-") => "aws-iso",
        region if region.starts_with("us-isob-") => "aws-iso-b",
        region if region.starts_with("eu-isoe-") => "aws-iso-e",
        region if region.starts_with("us-isof-") => "aws-iso-f",
        _ => "aws",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The environment says where AWS's files are, and all tests of a process share one environment. So this test runs
    /// itself in a new process.
    #[test]
    fn changed_credentials_file_is_read_again() {
        const FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
        let write = |path: &std::path::Path, id: &str| {
            std::fs::write(
                path,
                format!("[p]\naws_access_key_id = {id}\naws_secret_access_key = s\n"),
            )
            .unwrap();
        };
        let Some(path) =
            std::env::var_os(FILE).filter(|_| std::env::var_os("DRIFTLESS_FRESH").is_some())
        else {
            let file = tempfile::NamedTempFile::new().unwrap();
            let name = "changed_credentials_file_is_read_again";
            let mut again = std::process::Command::new(std::env::current_exe().unwrap());
            let output = again
                .arg(name)
                .env(FILE, file.path())
                .env("DRIFTLESS_FRESH", "1")
                .output()
                .unwrap();
            let said = String::from_utf8_lossy(&output.stdout);
            assert!(
                output.status.success() && said.contains("1 passed"),
                "{said}"
            );
            return;
        };
        let fresh = ReloadingProvider {
            profile: Some("p".into()),
            region: None,
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        for id in ["first", "second"] {
            write(path.as_ref(), id);
            let loaded = runtime.block_on(fresh.provide_credentials()).unwrap();
            assert_eq!(loaded.access_key_id(), id);
        }
    }

    #[test]
    fn plain_http_to_another_machine_is_detected() {
        for (url, clear) in [
            ("http://10.0.0.1:8000", true),
            ("HTTP://example.com/localhost", true),
            ("http://localhost:80@example.com", true),
            ("http://example.com\\@localhost", true),
            ("http://localhost:8000/", false),
            ("http://[::1]:8000", false),
            ("https://example.com", false),
        ] {
            assert_eq!(is_cleartext(url), clear, "{url}");
        }
    }
}
