//! Queries that take one round trip. The driver's own `query` takes two, because it first asks for the parameters' types.
//!
//! Each query is sent when it is first polled. So queries that `join!` awaits are pipelined in their order, and share
//! their round trip. Look at their results in the same order: in a transaction, one error makes all later ones fail.

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio_postgres::types::{FromSqlOwned, ToSql, Type};
use tokio_postgres::{Client, Error, Row};

/// A value that knows its SQL type.
pub(crate) trait TypedParameter: ToSql + Sync {
    fn sql_type(&self) -> Type;
}

macro_rules! parameters {
    ($($sql:ident: $($rust:ty),+;)+) => {$($(
        impl TypedParameter for $rust {
            fn sql_type(&self) -> Type {
                Type::$sql
            }
        }
    )+)+};
}

parameters! {
    BOOL: bool;
    BYTEA_ARRAY: Vec<Vec<u8>>;
    INT4: i32, Option<i32>;
    INT8: i64, Option<i64>;
    OID: u32;
    OID_ARRAY: &[u32], Vec<u32>;
    TEXT: &str, String;
    TEXT_ARRAY: Vec<&str>, Vec<String>, Vec<Option<String>>;
    TIMESTAMPTZ: std::time::SystemTime;
}

pub(crate) type QueryParameters<'a> = &'a [&'a dyn TypedParameter];

fn typed<'a>(parameters: QueryParameters<'a>) -> Vec<(&'a (dyn ToSql + Sync), Type)> {
    parameters
        .iter()
        .map(|parameter| (*parameter as _, parameter.sql_type()))
        .collect()
}

/// The queries of a session.
pub(crate) trait TypedQueries {
    async fn rows(&self, sql: &str, parameters: QueryParameters<'_>) -> Result<Vec<Row>, Error>;

    /// Fails unless there is exactly one row.
    async fn row(&self, sql: &str, parameters: QueryParameters<'_>) -> Result<Row, Error>;

    /// Sends statements that cannot fail on an open connection, and does not wait for their answer.
    fn send(&self, sql: &str);

    /// Runs statements in their order, in one round trip. Returns the first error.
    async fn run_all<const N: usize>(
        &self,
        statements: &[(&str, QueryParameters<'_>); N],
    ) -> Result<(), Error> {
        let answers =
            join_all(statements.map(|(sql, parameters)| self.rows(sql, parameters))).await;
        answers.into_iter().try_for_each(|answer| answer.map(drop))
    }

    async fn first_row(
        &self,
        sql: &str,
        parameters: QueryParameters<'_>,
    ) -> Result<Option<Row>, Error> {
        Ok(self.rows(sql, parameters).await?.into_iter().next())
    }

    /// Returns the first column of the only row.
    async fn value<T: FromSqlOwned>(
        &self,
        sql: &str,
        parameters: QueryParameters<'_>,
    ) -> Result<T, Error> {
        self.row(sql, parameters).await?.try_get(0)
    }

    /// Returns the first column of each row.
    async fn values<T: FromSqlOwned>(
        &self,
        sql: &str,
        parameters: QueryParameters<'_>,
    ) -> Result<Vec<T>, Error> {
        self.rows(sql, parameters)
            .await?
            .iter()
            .map(|row| row.try_get(0))
            .collect()
    }
}

impl TypedQueries for Client {
    async fn rows(&self, sql: &str, parameters: QueryParameters<'_>) -> Result<Vec<Row>, Error> {
        self.query_typed(sql, &typed(parameters)).await
    }

    async fn row(&self, sql: &str, parameters: QueryParameters<'_>) -> Result<Row, Error> {
        self.query_typed_one(sql, &typed(parameters)).await
    }

    fn send(&self, sql: &str) {
        drop(self.batch_execute(sql).now_or_never());
    }
}
