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

mod credential_cache;
pub mod errors;
pub mod rds_auth_token;

use std::sync::Arc;

use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::identity::IdentityCache;
use aws_config::meta::region::ProvideRegion;
use aws_config::profile::ProfileFileRegionProvider;
use aws_config::sts::AssumeRoleProvider;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::Credentials;
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider};
use aws_sdk_sts::config::SharedHttpClient;
use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{self, TlsContext, TrustStore};
use aws_smithy_http_client::{Builder, Connector};
use aws_types::service_config::ServiceConfigKey;
use driftless_core::error::{Error, Result, root_cause};
use driftless_core::model::is_loopback;
use serde_json::{Value, json};

use self::credential_cache::ReloadingCredentialProvider;
pub use self::credential_cache::{AccessKey, CredentialCache};
use self::errors::of_credentials;

/// The configured region and credentials of a source or a destination.
#[derive(Clone, Default)]
pub struct AwsSettings {
    /// The resource's name in messages, such as `table cluster`.
    pub resource: String,
    /// The AWS region. If `None`, it comes from the environment, the profile or the machine.
    pub region: Option<String>,
    /// A profile of the shared configuration files. If it is set, only this profile gives credentials.
    pub profile: Option<String>,
    /// The ARN of a role to assume.
    pub role_arn: Option<String>,
    /// An access key and its secret. If `None`, the AWS library looks for credentials in its usual places.
    pub keys: Option<AccessKey>,
    /// Whether to use FIPS addresses even if the environment and the profile do not ask for them.
    pub is_fips: bool,
    /// Whether requests to another machine may be unencrypted.
    pub insecure: bool,
}

/// What the clients of one side share.
#[derive(Clone)]
pub struct SharedAwsConfig {
    /// The configuration of the SDK's clients.
    pub config: SdkConfig,
    /// The region that requests go to.
    pub region: String,
    /// The credentials in `config`.
    pub credentials: Arc<CredentialCache>,
    /// The authorities in `AWS_CA_BUNDLE` or `ca_bundle`, as PEM. They are trusted beside those of the system.
    pub ca_bundle: Option<Vec<u8>>,
}

impl SharedAwsConfig {
    /// Returns the same with an HTTP client that has no connection yet.
    ///
    /// # Errors
    /// Config if the authorities are unusable.
    pub fn reconnected(&self) -> Result<Self> {
        let http = http_client(self.ca_bundle.as_deref())?;
        Ok(Self {
            config: self.config.to_builder().http_client(http).build(),
            ..self.clone()
        })
    }

    /// Returns the id of the account to which the credentials belong. That needs no permission.
    ///
    /// # Errors
    /// Refused if STS rejects the credentials. Transient if it does not answer.
    pub async fn account_id(&self, account: &AwsSettings) -> Result<String> {
        if let Some(id) = load_credentials(self, account).await?.account_id() {
            return Ok(id.as_str().to_owned());
        }

        endpoint(&self.config, account, None, "STS")?;
        let answer = aws_sdk_sts::Client::new(&self.config)
            .get_caller_identity()
            .send()
            .await;
        let id = match answer {
            Ok(caller) => caller
                .account
                .ok_or_else(|| Error::transient("the answer is empty")),
            Err(error) => Err(match (error.as_service_error(), error.raw_response()) {
                (Some(refusal), Some(raw)) => {
                    Error::refused(errors::describe_response(refusal, raw))
                }
                _ => Error::transient(root_cause(&error)),
            }),
        };
        id.map_err(|error| {
            error.during(format!(
                "ask STS which account must own {}",
                account.resource
            ))
        })
    }
}

fn http_client(ca_bundle: Option<&[u8]>) -> Result<SharedHttpClient> {
    let trusted = ca_bundle
        .into_iter()
        .fold(TrustStore::default(), TrustStore::with_pem_certificate);
    let context = TlsContext::builder().with_trust_store(trusted).build();
    let context =
        context.map_err(|error| Error::config("cannot use AWS_CA_BUNDLE").because(error))?;

    // The SDK builds its default client so. Its plainer builder takes no proxy.
    Ok(
        Builder::new().build_with_connector_fn(move |settings, components| {
            let mut connector = Connector::builder()
                .tls_provider(tls::Provider::Rustls(CryptoMode::AwsLc))
                .tls_context(context.clone())
                .proxy_config(ProxyConfig::from_env());
            connector.set_connector_settings(settings.cloned());
            if let Some(components) = components {
                connector.set_sleep_impl(components.sleep_impl());
            }
            connector.build()
        }),
    )
}

fn ca_bundle(found: &SdkConfig) -> Result<Option<Vec<u8>>> {
    let Some(path) =
        setting(found, "STS", "AWS_CA_BUNDLE", "ca_bundle")?.filter(|path| !path.is_empty())
    else {
        return Ok(None);
    };

    let file = format!("AWS_CA_BUNDLE {path}");
    let pem = std::fs::read(&path)
        .map_err(|error| Error::config(format!("cannot read {file}")).because(error))?;
    // The SDK panics on a certificate that it cannot parse.
    let mut roots = rustls::RootCertStore::empty();
    for certificate in driftless_core::tls_verification::certificates(&file, &pem)? {
        roots
            .add(certificate)
            .map_err(|error| Error::config(format!("cannot read {file}")).because(error))?;
    }
    Ok(Some(pem))
}

/// Returns a setting of `service` from the environment's `variable`, or else from the profile's `key`.
fn setting(found: &SdkConfig, service: &str, variable: &str, key: &str) -> Result<Option<String>> {
    let key = ServiceConfigKey::builder()
        .service_id(service)
        .env(variable)
        .profile(key)
        .build();
    let key = key.map_err(|_| Error::bug("cannot look for a setting: its key is incomplete"))?;
    Ok(found
        .service_config()
        .and_then(|places| places.load_config(key)))
}

/// Finds the region and the credentials. Loads the credentials right away, so that missing credentials cause a clear
/// error and do not later look like an outage.
///
/// # Errors
/// Config if no region is found. Refused if no credentials are found. Transient if their provider does not answer.
pub async fn find(account: &AwsSettings) -> Result<SharedAwsConfig> {
    let mut loader = aws_config::defaults(BehaviorVersion::v2026_12_14())
        .identity_cache(IdentityCache::no_cache());
    if let Some(region) = region(account).await? {
        loader = loader.region(region);
    }
    if let Some(profile) = &account.profile {
        loader = loader.profile_name(profile);
    }
    if account.is_fips {
        loader = loader.use_fips(true);
    }
    let found = loader.load().await;
    let Some(region) = found.region().map(ToString::to_string) else {
        return Err(Error::config(format!(
            "cannot reach {}: no region is known; set `region`, or AWS_REGION in the environment",
            account.resource
        )));
    };
    if account.region.is_none() {
        tracing::info!(resource = account.resource, %region, "`region` is not set; using this region");
    }

    let ca_bundle = ca_bundle(&found)?;
    let http = http_client(ca_bundle.as_deref())?;
    let with_credentials = |provider| {
        found
            .to_builder()
            .http_client(http.clone())
            .credentials_provider(provider)
            .build()
    };
    let mut provider = SharedCredentialsProvider::new(ReloadingCredentialProvider {
        keys: account.keys.clone(),
        profile: account.profile.clone(),
        found: found.clone(),
        http: http.clone(),
    });
    if let Some(role) = &account.role_arn {
        endpoint(&found, account, None, "STS")?;
        let role = AssumeRoleProvider::builder(role)
            .session_name("driftless")
            .configure(&with_credentials(provider));
        provider = SharedCredentialsProvider::new(role.build().await);
    }

    let credentials = Arc::new(CredentialCache::new(provider));
    let cached = Arc::clone(&credentials) as Arc<dyn ProvideCredentials>;
    let session = SharedAwsConfig {
        config: with_credentials(cached.into()),
        region,
        credentials,
        ca_bundle,
    };
    load_credentials(&session, account).await?;
    Ok(session)
}

/// Returns the environment variables that give another program the region and the current credentials of `account`.
///
/// # Errors
/// As [`find`].
pub async fn variables(account: &AwsSettings) -> Result<Vec<(String, String)>> {
    let found = find(account).await?;
    let credentials = load_credentials(&found, account).await?;
    let all = [
        ("AWS_REGION", Some(&*found.region)),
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

/// Returns the configured region, or else the region of the configured profile. If neither is set, returns `None`, and
/// the AWS library looks for a region.
async fn region(account: &AwsSettings) -> Result<Option<Region>> {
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
async fn load_credentials(session: &SharedAwsConfig, account: &AwsSettings) -> Result<Credentials> {
    let attempt = format!("find credentials for {}", account.resource);
    let profile = account
        .profile
        .clone()
        .or_else(|| std::env::var("AWS_PROFILE").ok());
    let why = match (&account.role_arn, profile) {
        (Some(role), _) => {
            format!(
                "assuming role {role} failed; check `role_arn`, its trust policy, and your own credentials"
            )
        }
        (None, Some(profile)) => {
            format!(
                "profile {profile} has no credentials; check `profile`, ~/.aws/config and \
                 ~/.aws/credentials, or run `aws sso login --profile {profile}`"
            )
        }
        (None, None) => {
            "found none; set `profile`, or AWS_* in the environment, or give the machine a role"
                .to_owned()
        }
    };
    let loaded = session.credentials.get().await;
    loaded.map_err(|error| of_credentials(&attempt, &why, &error))
}

/// Returns the address for requests to `service`; `None` for the region's own address. `named` is the configured
/// address, already validated. If `named` is `None`, uses the address from the environment or the profile.
///
/// # Errors
/// Config, if the address from the environment or the profile would send secrets unencrypted to another machine.
pub fn endpoint(
    found: &SdkConfig,
    account: &AwsSettings,
    named: Option<&String>,
    service: &str,
) -> Result<Option<String>> {
    if let Some(named) = named {
        return Ok(Some(named.clone()));
    }
    let own = setting(found, service, "AWS_ENDPOINT_URL", "endpoint_url")?;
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

/// Returns the policy statement that allows `actions` on a KMS `key`, which is an ARN, an id or an alias.
pub fn allow_key(key: &str, actions: &[&str]) -> Value {
    let mut statement = json!({"Effect": "Allow", "Action": actions, "Resource": key});
    if let Some(at) = key.find("alias/") {
        // In `Resource`, an alias does not stand for its key.
        statement["Resource"] = "arn:*:kms:*:*:key/*".into();
        statement["Condition"] =
            json!({"ForAnyValue:StringEquals": {"kms:ResourceAliases": key[at..]}});
    } else if !key.starts_with("arn:") {
        statement["Resource"] = format!("arn:*:kms:*:*:key/{key}").into();
    }
    statement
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
        let fresh = ReloadingCredentialProvider {
            keys: None,
            profile: Some("p".into()),
            found: SdkConfig::builder().build(),
            http: http_client(None).unwrap(),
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
