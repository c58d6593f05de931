//! Records the address of each request, so that an error can name that address and any proxy in between.
//!
//! The client chooses the address for each request, by region, account and settings. So the address is known only when
//! a request is sent.

use std::sync::Arc;

use aws_sdk_dynamodb::config::interceptors::BeforeTransmitInterceptorContextRef;
use aws_sdk_dynamodb::config::{ConfigBag, Intercept, RuntimeComponents};
use driftless_aws::parts;
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;

/// The address of a client's last request, without its path.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastRequestAddress(Arc<Mutex<Option<String>>>);

impl LastRequestAddress {
    /// Returns the address, and the proxy if there is one; `None` before the first request.
    pub(crate) fn name(&self) -> Option<String> {
        let url = self.0.lock().clone()?;
        Some(match proxy(&url, &Matcher::from_env()) {
            Some(_) if has_split_password() => format!(
                "{url} through a proxy that an environment variable sets; percent-encode the password in that variable"
            ),
            Some(proxy) => {
                format!("{url} through the proxy {proxy}, which an environment variable sets")
            }
            None => url,
        })
    }
}

/// Whether the password of a proxy has a character that ends a URL's host. Then a piece of it is taken for the host.
fn has_split_password() -> bool {
    std::env::vars_os()
        .filter(|(name, _)| name.to_string_lossy().to_lowercase().ends_with("_proxy"))
        .any(|(_, url)| {
            let url = url.to_string_lossy().replacen("://", "", 1);
            url.rsplit_once('@')
                .is_some_and(|(login, _)| login.contains(['/', '?', '#']))
        })
}

/// Returns host and port of the proxy that the client uses for `url`; never its user and password.
fn proxy(url: &str, rules: &Matcher) -> Option<String> {
    let found = rules.intercept(&url.parse().ok()?)?;
    let port = found
        .uri()
        .port()
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    Some(format!("{}{port}", found.uri().host()?))
}

impl Intercept for LastRequestAddress {
    fn name(&self) -> &'static str {
        "driftless-way"
    }

    fn read_before_transmit(
        &self,
        context: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let url =
            parts(context.request().uri()).map(|(scheme, address)| format!("{scheme}://{address}"));
        *self.0.lock() = url;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_is_shown_without_its_password() {
        let rules = Matcher::builder()
            .all("http://user:planted@10.0.0.9:3128")
            .no("localhost")
            .build_strict()
            .unwrap();
        let named = |url| proxy(url, &rules);
        assert_eq!(
            named("https://dynamodb.eu-west-1.amazonaws.com").as_deref(),
            Some("10.0.0.9:3128")
        );
        assert_eq!(named("http://localhost:8000"), None);
    }
}
