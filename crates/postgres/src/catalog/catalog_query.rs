//! Sends one query about the catalog, and reads the values of its rows.

use driftless_core::error::{Error, Result};
use tokio_postgres::types::FromSql;
use tokio_postgres::{Client, Row};

use crate::errors::translate;
use crate::session::{QueryParameters, TypedQueries as _};

pub(crate) fn get<'a, T: FromSql<'a>>(row: &'a Row, index: usize) -> Result<T> {
    row.try_get(index).map_err(|_| {
        Error::corrupt(format!(
            "cannot read the catalog: column {index} has a wrong type"
        ))
    })
}

/// Returns the value of a column that holds one letter.
pub(super) fn letter(row: &Row, index: usize) -> Result<char> {
    Ok(get::<&str>(row, index)?.chars().next().unwrap_or_default())
}

pub(crate) async fn query(
    client: &Client,
    sql: &str,
    parameters: QueryParameters<'_>,
) -> Result<Vec<Row>> {
    client
        .rows(sql, parameters)
        .await
        .map_err(|error| translate(&error, "read the catalog"))
}

pub(super) async fn one(client: &Client, sql: &str) -> Result<Row> {
    client
        .row(sql, &[])
        .await
        .map_err(|error| translate(&error, "read the catalog"))
}

/// The tables that a query of the catalog is about. The query calls their object ids `$1`.
#[derive(Clone, Copy)]
pub(super) enum CatalogQueryTables<'a> {
    Oids(&'a [u32]),
    /// The table `kv` in the search path, if there is one. The server keeps its id, which saves a round trip.
    Teleport,
}

impl CatalogQueryTables<'_> {
    /// Runs `sql`, in which `$2` stands for `more`.
    pub(super) async fn query(self, client: &Client, sql: &str, more: &[u32]) -> Result<Vec<Row>> {
        let (sql, oids) = match self {
            Self::Oids(oids) => (sql.to_owned(), oids),
            Self::Teleport => (
                sql.replace("$1", "current_setting('driftless.kv')::oid[]"),
                &[][..],
            ),
        };
        query(client, &sql, &[&oids, &more]).await
    }
}
