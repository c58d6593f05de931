//! Signs the token that replaces a password at RDS and Aurora.
//!
//! <https://docs.aws.amazon.com/AmazonRDS/latest/UserGuide/UsingWithRDS.IAMDBAuth.Connecting.html>

use std::time::{Duration, SystemTime};

use aws_sigv4::http_request::{
    SignableBody, SignableRequest, SignatureLocation, SigningSettings, sign,
};
use aws_sigv4::sign::v4::SigningParams;
use driftless_core::error::{Error, Result};
use driftless_core::yaml::SecretString;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::SharedAwsConfig;
use crate::errors::of_credentials;

/// The characters that a signed query must escape.
pub const QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Returns the region in a name such as `db.abc.eu-west-1.rds.amazonaws.com`.
pub fn region_of(host: &str) -> Option<&str> {
    host.strip_suffix(".rds.amazonaws.com")?.rsplit('.').next()
}

/// Returns a token that lets `user` log in at `address` (`host:port`) for 15 minutes.
///
/// # Errors
/// If the session has no credentials any more.
pub async fn token(session: &SharedAwsConfig, address: &str, user: &str) -> Result<SecretString> {
    const ATTEMPT: &str = "sign a token for RDS";
    let unsigned = || Error::config(format!("cannot {ATTEMPT}: check the host name"));

    let credentials = session.credentials.get().await;
    let identity = credentials
        .map_err(|error| of_credentials(ATTEMPT, "there are no credentials", &error))?
        .into();
    let mut settings = SigningSettings::default();
    settings.expires_in = Some(Duration::from_secs(900));
    settings.signature_location = SignatureLocation::QueryParams;
    let params = SigningParams::builder()
        .identity(&identity)
        .region(&session.region)
        .name("rds-db")
        .time(SystemTime::now())
        .settings(settings)
        .build()
        .map_err(|_| unsigned())?;

    let mut token = format!(
        "{address}/?Action=connect&DBUser={}",
        utf8_percent_encode(user, QUERY)
    );
    let signed = SignableRequest::new(
        "GET",
        format!("https://{token}"),
        std::iter::empty(),
        SignableBody::Bytes(&[]),
    )
    .and_then(|request| sign(request, &params.into()))
    .map_err(|_| unsigned())?;
    for (name, value) in signed.output().params() {
        token += &format!("&{name}={}", utf8_percent_encode(value, QUERY));
    }
    Ok(SecretString::new(token))
}
