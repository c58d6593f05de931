//! Loads credentials, and keeps them until they are old or a service has refused them.

use std::time::{Duration, Instant, SystemTime};

use aws_config::SdkConfig;
use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::profile::ProfileFileCredentialsProvider;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{self, ProvideCredentials, SharedCredentialsProvider, future};
use aws_sdk_sts::config::SharedHttpClient;
use driftless_core::yaml::SecretString;
use parking_lot::Mutex;

/// LIMIT: how long a provider may take. A `credential_process` may wait for a person's input.
const TIMEOUT: Duration = Duration::from_secs(20);
/// LIMIT: how long credentials without an expiry are kept.
const LONGEST_USE: Duration = Duration::from_secs(60);
/// LIMIT: how long all credentials are kept. Without it, each refused request would ask STS.
const SHORTEST_USE: Duration = Duration::from_secs(2);
/// How long before their expiry temporary credentials are replaced. They last at least 15 minutes.
const REFRESH_MARGIN: Duration = Duration::from_secs(300);

/// An access key and its secret.
pub type AccessKey = (SecretString, SecretString);

/// Reads the configured key, or else the environment, the shared files and the machine, each time that it is asked. The
/// SDK's providers read a file only once.
#[derive(Debug)]
pub(crate) struct ReloadingCredentialProvider {
    pub keys: Option<AccessKey>,
    pub profile: Option<String>,
    /// For its region and its kind of addresses.
    pub found: SdkConfig,
    pub http: SharedHttpClient,
}

impl ProvideCredentials for ReloadingCredentialProvider {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(async {
            // A clone of an earlier one would share the files that it has read.
            let config = ProviderConfig::without_region()
                .with_region(self.found.region().cloned())
                .with_http_client(self.http.clone())
                .with_use_fips(self.found.use_fips())
                .with_use_dual_stack(self.found.use_dual_stack());

            match (&self.keys, &self.profile) {
                (Some((id, secret)), _) => Ok(Credentials::new(
                    id.current().text,
                    secret.current().text,
                    None,
                    None,
                    "configuration",
                )),
                // Do not use the default chain here: it prefers the environment's credentials to those of the profile.
                (None, Some(profile)) => {
                    let profile = ProfileFileCredentialsProvider::builder()
                        .profile_name(profile)
                        .configure(&config);
                    profile.build().provide_credentials().await
                }
                (None, None) => {
                    // Without this region the chain would look for one, and ask the machine's metadata each time.
                    let chain = DefaultCredentialsChain::builder()
                        .configure(config)
                        .region(self.found.region().cloned());
                    chain.build().await.provide_credentials().await
                }
            }
        })
    }
}

/// Takes the place of the SDK's cache, which keeps a refused key for 15 minutes.
#[derive(Debug)]
pub struct CredentialCache {
    provider: SharedCredentialsProvider,
    cached: Mutex<Option<CachedCredentials>>,
}

#[derive(Debug)]
struct CachedCredentials {
    credentials: Credentials,
    /// `None` also if they arrived expired. While EC2 cannot renew a machine's credentials, it hands out the old ones,
    /// and the services go on accepting them ("static stability").
    expiry: Option<SystemTime>,
    /// When the provider was last asked.
    asked: Instant,
    is_refused: bool,
}

impl CachedCredentials {
    fn is_due(&self) -> bool {
        let age = self.asked.elapsed();
        let is_old = match self.expiry {
            Some(expiry) => expiry < SystemTime::now() + REFRESH_MARGIN,
            None => age > LONGEST_USE,
        };
        age > SHORTEST_USE && (is_old || self.is_refused)
    }
}

impl CredentialCache {
    pub(crate) fn new(provider: SharedCredentialsProvider) -> Self {
        Self {
            provider,
            cached: Mutex::default(),
        }
    }

    /// Notes that a service has refused a request, so that the credentials are read again.
    pub fn refused(&self) {
        if let Some(cached) = &mut *self.cached.lock() {
            cached.is_refused = true;
        }
    }

    /// Returns the current credentials. While one caller replaces them, or if that fails, the old ones serve until they
    /// expire.
    ///
    /// # Errors
    /// Those of the provider.
    pub async fn get(&self) -> provider::Result {
        let mut old = None;
        if let Some(cached) = &mut *self.cached.lock()
            && cached.expiry.is_none_or(|at| at > SystemTime::now())
        {
            if !cached.is_due() {
                return Ok(cached.credentials.clone());
            }
            cached.asked = Instant::now();
            old = (!cached.is_refused).then(|| cached.credentials.clone());
        }

        let loaded = tokio::time::timeout(TIMEOUT, self.provider.provide_credentials()).await;
        match loaded.unwrap_or_else(|_| Err(CredentialsError::provider_timed_out(TIMEOUT))) {
            Ok(credentials) => {
                *self.cached.lock() = Some(CachedCredentials {
                    credentials: credentials.clone(),
                    expiry: credentials.expiry().filter(|at| *at > SystemTime::now()),
                    asked: Instant::now(),
                    is_refused: false,
                });
                Ok(credentials)
            }
            Err(error) => old.ok_or(error),
        }
    }
}

impl ProvideCredentials for CredentialCache {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.get())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use aws_credential_types::credential_fn::provide_credentials_fn;

    use super::*;

    /// The machine's metadata service allows few requests, and a pipeline makes thousands a second.
    #[tokio::test]
    async fn credentials_that_arrive_expired_are_not_fetched_for_each_request() {
        let fetches = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&fetches);
        let provider = provide_credentials_fn(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            let expiry = SystemTime::now() - Duration::from_secs(3600);
            std::future::ready(Ok(Credentials::new(
                "id",
                "secret",
                None,
                Some(expiry),
                "test",
            )))
        });
        let cache = CredentialCache::new(SharedCredentialsProvider::new(provider));

        for _ in 0..10 {
            assert_eq!(cache.get().await.unwrap().access_key_id(), "id");
        }

        assert_eq!(fetches.load(Ordering::Relaxed), 1);
    }
}
