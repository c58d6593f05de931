//! Undoes, within one poll, the two ways in which a stream can make the application's writes fail or hang.
//!
//! - After a migration, the server may refuse the updates of a published table. The guard withdraws that table.
//! - After a change of `synchronous_standby_names`, commits may wait for driftless. The guard ends the stream.
//!
//! Invariant: the guard has a session of its own, so it never waits behind a query that a migration blocks.

use driftless_core::error::{Error, Result};
use tokio_postgres::Client;

use crate::admin::publication;
use crate::admin::server_settings::{ServerSettings, refuse_synchronous};
use crate::connect::PostgresConnector;
use crate::options::PostgresOptions;
use crate::session::SessionSettings;

/// LIMIT: polls in each period of the slot's check, so one every two seconds. Each costs three queries.
const POLLS: u32 = 5;

/// Guards the source until it is cancelled. `end_stream` ends the open stream, if there is one.
pub(super) async fn guard(
    options: &PostgresOptions,
    feed: &PostgresConnector,
    end_stream: impl Fn(Error),
) -> ! {
    let period = options.timing.periods.slot;
    let mut session = None;
    loop {
        tokio::time::sleep(period / POLLS).await;
        let client = match session.take_if(|client: &mut Client| !client.is_closed()) {
            Some(client) => client,
            None => match feed.session(&SessionSettings::ADMIN).await {
                Ok(client) => client,
                // The check of the slot reports it. A refused login may count against a limit of the server.
                Err(_) => {
                    tokio::time::sleep(period).await;
                    continue;
                }
            },
        };
        match poll(&client, options, feed, &end_stream).await {
            Ok(()) => session = Some(client),
            Err(error) => {
                tracing::debug!(pipeline = options.pipeline, %error, "could not check the publication")
            }
        }
    }
}

async fn poll(
    client: &Client,
    options: &PostgresOptions,
    feed: &PostgresConnector,
    end_stream: impl Fn(Error),
) -> Result<()> {
    let settings = ServerSettings::read(client, &options.slot()).await?;
    if let Err(refusal) = refuse_synchronous(&settings, feed.application_name()) {
        end_stream(refusal);
    }
    publication::withdraw_unwritable(client, &options.publication(), options.manage_publication)
        .await
}
