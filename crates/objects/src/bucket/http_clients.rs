//! The HTTP clients of a bucket. Their connections are not kept for long, so that a name that has moved is followed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_aws::CredentialCache;
use hyper::StatusCode;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use parking_lot::Mutex;

/// Makes the clients of an S3 bucket.
#[derive(Clone, Debug)]
pub(super) struct ExpiringHttpConnector {
    /// For how long a connection gets new requests.
    pub life: Duration,
    /// They are read again after a refusal.
    pub credentials: Arc<CredentialCache>,
}

impl HttpConnector for ExpiringHttpConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(ExpiringHttpClient {
            connector: self.clone(),
            options: options.clone(),
            current: Mutex::default(),
        }))
    }
}

#[derive(Debug)]
struct ExpiringHttpClient {
    connector: ExpiringHttpConnector,
    options: ClientOptions,
    current: Mutex<Option<(Instant, HttpClient)>>,
}

impl ExpiringHttpClient {
    fn client(&self) -> object_store::Result<HttpClient> {
        let mut current = self.current.lock();
        if let Some((made, client)) = &*current
            && made.elapsed() < self.connector.life
        {
            return Ok(client.clone());
        }

        let client = ReqwestConnector::default().connect(&self.options)?;
        *current = Some((Instant::now(), client.clone()));
        Ok(client)
    }
}

#[async_trait::async_trait]
impl HttpService for ExpiringHttpClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let client = self
            .client()
            .map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let response = client.execute(request).await?;
        // An expired session is a bad request.
        if matches!(
            response.status(),
            StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN
        ) {
            self.connector.credentials.refused();
        }
        Ok(response)
    }
}
