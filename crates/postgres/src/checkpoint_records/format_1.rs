//! Reads the records of format 1, and migrates them.
//!
//! That format had the table `stream` in place of `pipeline` and `control`, and its columns `pipeline` were named
//! `stream`. The migration alters the other tables, so that they keep their grants.

use driftless_core::error::Result;
use driftless_core::model::earlier_formats::{PROMOTION_MARK, control_text_of_mark};
use driftless_core::model::{PipelineId, PipelineRecord};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::{BEGIN_READ, RecordQueries, read_with};
use crate::errors::translate;
use crate::session::TypedQueries as _;

/// An SQL condition: whether the database has records of this format.
pub(super) const IS_PRESENT: &str = "to_regclass('driftless.stream') is not null";

/// A row of `position` for the stream `!held` named the table of a cluster's state, but not in the first versions.
/// A lane kept its row when the number of lanes was lowered. A new lane had the epoch 0 although it had positions.
const QUERIES: RecordQueries = RecordQueries {
    manifest: "select json_build_object('format', format, 'owner', owner, 'layout', layout, 'extent', extent, \
        'lanes', lanes, 'foreign', foreign_data, 'target', case when layout like 'raw %' then '' else coalesce( \
            (select min(partition) from driftless.position where stream = '!held' and position = name), \
            '\"' || replace(current_schema(), '\"', '\"\"') || '\".\"kv\"') end)::text \
        from driftless.stream where name = $1",
    lanes: "select lane, greatest(epoch, 1), number from driftless.lane join driftless.stream on name = stream \
        where stream = $1 and lane < lanes",
    positions: "select lane, partition, position from driftless.position where stream = $1",
};

const LOCK: &str = "lock table driftless.stream, driftless.lane, driftless.position";

const ALTER: &str = "\
    delete from driftless.lane l where not exists (select from driftless.stream s \
        where s.name = l.stream and l.lane < s.lanes and s.name not like '!%'); \
    update driftless.lane set epoch = 1 where epoch = 0; \
    delete from driftless.position where stream like '!%'; \
    drop table driftless.stream, driftless.beat; \
    alter table driftless.lane drop column open, drop column backend_start, alter column epoch drop default; \
    alter table driftless.lane rename column stream to pipeline; \
    alter table driftless.position rename column stream to pipeline";

/// What [`inspect`] has found.
pub(super) enum Format1Reading {
    /// The pipeline's record, if it has one.
    Read(Option<PipelineRecord>),
    /// Another session has just migrated the records.
    Migrated,
}

/// Reads the record of a pipeline. Its keepalives are left out, so only commits show that its owner is alive.
pub(super) async fn inspect(client: &Client, pipeline: &PipelineId) -> Result<Format1Reading> {
    client.send(BEGIN_READ);
    let (locked, record) = tokio::join!(
        client.batch_execute("lock table driftless.stream in access share mode"),
        read_with(client, pipeline, &QUERIES)
    );
    client.send("rollback");
    match locked {
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
            Ok(Format1Reading::Migrated)
        }
        Err(error) => Err(translate(&error, "read the records of format 1")),
        Ok(()) => record.map(Format1Reading::Read),
    }
}

/// Replaces all records of this format by today's. Runs in the caller's transaction, which has taken
/// [`super::LOCK_TABLES`] and run [`super::CREATE`].
pub(super) async fn migrate(client: &Client) -> Result<()> {
    let broken = |error| translate(&error, "migrate the records of format 1");
    client.batch_execute(LOCK).await.map_err(broken)?;

    let text = "select name from driftless.stream where name not like '!%'";
    for name in client.values::<String>(text, &[]).await.map_err(broken)? {
        let pipeline = PipelineId::new(name.as_str());
        if let Some(record) = read_with(client, &pipeline, &QUERIES).await? {
            let text = "insert into driftless.pipeline values ($1, $2::text::json)";
            let manifest = record.manifest();
            client
                .rows(text, &[&name, &manifest])
                .await
                .map_err(broken)?;
        }
    }

    let text = "select extent from driftless.stream where name = $1";
    let marks = client.values::<String>(text, &[&PROMOTION_MARK]).await;
    for extent in marks.map_err(broken)? {
        let text = "insert into driftless.control values (1, $1) on conflict do nothing";
        let mark = control_text_of_mark(&extent);
        client.rows(text, &[&mark]).await.map_err(broken)?;
    }

    let text = format!("{ALTER}; {}", super::CREATE);
    client.batch_execute(&text).await.map_err(broken)
}
