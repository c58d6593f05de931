//! Fetches access tokens from Azure or Google Cloud. A token replaces the password.
//!
//! For Azure (Entra ID), driftless uses the first of these that is configured, as Microsoft's libraries do: an
//! application secret, a federated token file, an App Service identity endpoint, the instance metadata service. For
//! Google, it asks the machine's metadata server. Invariants: driftless fetches a token for each new connection, and
//! never stores it. No error message contains a request or a response.

use driftless_core::error::{Error, Result, root_cause};
use driftless_core::yaml::SecretString;
use serde::Deserialize;

use crate::connect::dsn_parser::encode;
use crate::options::AuthMode;

/// The resource for which Azure Database for PostgreSQL accepts tokens.
const AZURE_RESOURCE: &str = "https://ossrdbms-aad.database.windows.net";
const GOOGLE_SCOPE: &str = "https://www.googleapis.com/auth/sqlservice.login";
const AZURE_ATTEMPT: &str = "fetch an Azure access token for PostgreSQL";
const GOOGLE_ATTEMPT: &str = "fetch a Google Cloud access token for PostgreSQL";

type EnvLookup<'a> = &'a (dyn Fn(&str) -> Option<String> + Sync);

/// LIMIT: bytes in a response. A token has only a few KiB.
const ANSWER_MAX: usize = 256 << 10;

/// It may hold secrets, so it is never shown.
enum CloudTokenRequest {
    /// A GET of this URL with this header. The machine's own service is never behind a proxy.
    Metadata(String, &'static str, String),
    /// A POST of this form to this URL, over TLS, and through the proxy of the environment.
    Form(String, String),
}

impl CloudTokenRequest {
    /// Returns the status and the body of the answer.
    async fn send(self) -> reqwest::Result<(u16, Vec<u8>)> {
        let client = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
        let request = match self {
            Self::Metadata(url, name, value) => {
                client.no_proxy().build()?.get(url).header(name, value)
            }
            Self::Form(url, form) => client
                .https_only(true)
                .build()?
                .post(url)
                .header("Content-Type", "application/x-www-form-urlencoded")
                .body(form),
        };

        let mut answer = request.send().await?;
        let mut body = Vec::new();
        while body.len() < ANSWER_MAX
            && let Some(chunk) = answer.chunk().await?
        {
            body.extend_from_slice(&chunk);
        }
        Ok((answer.status().as_u16(), body))
    }
}

#[derive(Deserialize)]
struct CloudTokenResponse {
    access_token: String,
}

/// Fetches a new access token from the cloud that `mode` names.
pub(crate) async fn fetch(mode: AuthMode, env: EnvLookup<'_>) -> Result<SecretString> {
    let env = |name: &str| env(name).filter(|value| !value.is_empty());
    let (attempt, request) = match mode {
        AuthMode::Azure => (
            AZURE_ATTEMPT,
            azure(&env, &|path| std::fs::read_to_string(path).ok())?,
        ),
        AuthMode::GcpCloudSql => (GOOGLE_ATTEMPT, google(&env)?),
        AuthMode::Password | AuthMode::AwsRds => {
            return Err(Error::bug(
                "cannot fetch an access token: auth_mode names no service",
            ));
        }
    };
    let (status, body) = request.send().await.map_err(|error| {
        if error.is_builder() {
            Error::config("the token server has no valid URL; a secret needs https://")
        } else {
            Error::transient(root_cause(&error.without_url()))
        }
        .during(attempt)
    })?;
    if status != 200 {
        let error = format!(
            "cannot {attempt}: HTTP status {status}; check that this machine has a cloud identity"
        );
        return Err(if status >= 500 || status == 429 {
            Error::transient(error)
        } else {
            Error::config(error)
        });
    }
    let answer: CloudTokenResponse = serde_json::from_slice(&body).map_err(|_| {
        Error::transient(format!(
            "cannot {attempt}: the answer holds no access_token"
        ))
    })?;
    Ok(SecretString::new(answer.access_token))
}

fn google(env: EnvLookup<'_>) -> Result<CloudTokenRequest> {
    if env("GOOGLE_APPLICATION_CREDENTIALS").is_some() {
        return Err(Error::config(format!(
            "cannot {GOOGLE_ATTEMPT}: driftless does not read key files (GOOGLE_APPLICATION_CREDENTIALS); run with a \
             service account of the machine or the pod, or connect through the Cloud SQL Auth Proxy with \
             --auto-iam-authn and leave auth_mode empty"
        )));
    }
    let host = env("GCE_METADATA_HOST").unwrap_or_else(|| "metadata.google.internal".into());
    let scope = encode(GOOGLE_SCOPE);
    let path =
        format!("/computeMetadata/v1/instance/service-accounts/default/token?scopes={scope}");
    Ok(CloudTokenRequest::Metadata(
        format!("http://{host}{path}"),
        "Metadata-Flavor",
        "Google".to_owned(),
    ))
}

fn azure(env: EnvLookup<'_>, read: &dyn Fn(&str) -> Option<String>) -> Result<CloudTokenRequest> {
    let client = env("AZURE_CLIENT_ID");
    if let (Some(tenant), Some(client)) = (env("AZURE_TENANT_ID"), &client) {
        let proof = if let Some(secret) = env("AZURE_CLIENT_SECRET") {
            Some(format!("client_secret={}", encode(&secret)))
        } else if let Some(file) = env("AZURE_FEDERATED_TOKEN_FILE") {
            let token = read(&file).ok_or_else(|| {
                Error::config(format!(
                    "cannot read {file}, which AZURE_FEDERATED_TOKEN_FILE names"
                ))
            })?;
            let kind = encode("urn:ietf:params:oauth:client-assertion-type:jwt-bearer");
            Some(format!(
                "client_assertion_type={kind}&client_assertion={}",
                encode(token.trim())
            ))
        } else {
            None
        };
        if let Some(proof) = proof {
            let authority = env("AZURE_AUTHORITY_HOST")
                .unwrap_or_else(|| "https://login.microsoftonline.com".into());
            let scope = encode(&format!("{AZURE_RESOURCE}/.default"));
            let body = format!(
                "grant_type=client_credentials&client_id={}&scope={scope}&{proof}",
                encode(client)
            );
            let path = format!("/{}/oauth2/v2.0/token", encode(&tenant));
            return Ok(CloudTokenRequest::Form(
                authority.trim_end_matches('/').to_owned() + &path,
                body,
            ));
        }
    }
    let identity = client.map_or_else(String::new, |client| {
        format!("&client_id={}", encode(&client))
    });
    let resource = encode(AZURE_RESOURCE);
    if let (Some(url), Some(header)) = (env("IDENTITY_ENDPOINT"), env("IDENTITY_HEADER")) {
        let path = format!("?api-version=2019-08-01&resource={resource}{identity}");
        return Ok(CloudTokenRequest::Metadata(
            url + &path,
            "X-IDENTITY-HEADER",
            header,
        ));
    }
    let host =
        env("AZURE_POD_IDENTITY_AUTHORITY_HOST").unwrap_or_else(|| "http://169.254.169.254".into());
    let path = format!(
        "/metadata/identity/oauth2/token?api-version=2018-02-01&resource={resource}{identity}"
    );
    Ok(CloudTokenRequest::Metadata(
        host.trim_end_matches('/').to_owned() + &path,
        "Metadata",
        "true".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use driftless_core::error::ErrorKind;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn env(pairs: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> + Sync + use<> {
        let map: HashMap<String, String> = pairs
            .iter()
            .map(|(k, v)| ((*k).into(), (*v).into()))
            .collect();
        move |name| map.get(name).cloned()
    }

    #[test]
    fn azure_credentials_are_tried_in_microsofts_order() {
        let read = |path: &str| (path == "/token").then(|| "jwt\n".to_owned());
        let identity = [("AZURE_TENANT_ID", "t"), ("AZURE_CLIENT_ID", "c")];
        for (more, url, body) in [
            (
                &[("AZURE_CLIENT_SECRET", "s&")][..],
                "https://login.microsoftonline.com/t/oauth2/v2.0/token",
                "client_secret=s%26",
            ),
            (
                &[("AZURE_FEDERATED_TOKEN_FILE", "/token")],
                "https://login.microsoftonline.com/t/oauth2/v2.0/token",
                "client_assertion=jwt",
            ),
            (
                &[
                    ("IDENTITY_ENDPOINT", "http://l:1/msi"),
                    ("IDENTITY_HEADER", "h"),
                ],
                "http://l:1/msi?api-version=2019-08-01",
                "",
            ),
            (
                &[],
                "http://169.254.169.254/metadata/identity/oauth2/token?api-version=2018-02-01",
                "",
            ),
        ] {
            let request = azure(&env(&[&identity[..], more].concat()), &read).unwrap();
            let (CloudTokenRequest::Metadata(asked, _, sent)
            | CloudTokenRequest::Form(asked, sent)) = request;
            assert!(asked.starts_with(url), "{asked}");
            assert!(sent.contains(body));
        }
        let missing = env(&[&identity[..], &[("AZURE_FEDERATED_TOKEN_FILE", "/none")]].concat());
        assert_eq!(
            azure(&missing, &read).err().unwrap().kind(),
            ErrorKind::Config
        );
    }

    /// Starts a server that answers one request. Returns its address, and a task that returns the request.
    async fn serve_once(answer: &'static str) -> (String, tokio::task::JoinHandle<String>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let served = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.windows(4).any(|w| w == b"\r\n\r\n") {
                assert!(stream.read_buf(&mut request).await.unwrap() > 0);
            }
            stream.write_all(answer.as_bytes()).await.unwrap();
            String::from_utf8(request).unwrap()
        });
        (address, served)
    }

    #[tokio::test]
    async fn token_is_fetched_from_the_metadata_server() {
        let (host, served) = serve_once(
            "HTTP/1.1 200 OK\r\nContent-Length: 27\r\n\r\n{\"access_token\":\"planted-1\"}",
        )
        .await;
        let env = env(&[("GCE_METADATA_HOST", &host)]);
        assert!(
            fetch(AuthMode::GcpCloudSql, &env).await.is_err(),
            "an incomplete answer must be an error"
        );
        drop(served);
        let (host, served) = serve_once(
            "HTTP/1.1 200 OK\r\nContent-Length: 28\r\n\r\n{\"access_token\":\"planted-1\"}",
        )
        .await;
        let env = self::env(&[("GCE_METADATA_HOST", &host)]);
        assert_eq!(
            fetch(AuthMode::GcpCloudSql, &env).await.unwrap().reveal(),
            "planted-1"
        );
        let request = served.await.unwrap().to_lowercase();
        assert!(
            request.contains("metadata-flavor: google") && request.contains("sqlservice.login"),
            "{request}"
        );
    }

    #[tokio::test]
    async fn token_refusal_is_a_config_error_without_the_answer() {
        let (host, _served) =
            serve_once("HTTP/1.1 400 Bad\r\nContent-Length: 7\r\n\r\nplanted").await;
        let env = env(&[(
            "AZURE_POD_IDENTITY_AUTHORITY_HOST",
            &format!("http://{host}"),
        )]);
        let error = fetch(AuthMode::Azure, &env).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config);
        assert!(
            error.to_string().contains("400") && !error.to_string().contains("planted"),
            "{error}"
        );
    }
}
