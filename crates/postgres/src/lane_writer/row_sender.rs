//! Sends rows to statements: as array parameters, through a temporary table, or by COPY into the table itself.
//!
//! Arrays are the usual way, because they cost no extra round trip. Rows go through a temporary table in two cases: a
//! column's type cannot be an array element, or the server would log the parameters. Long runs of new rows go by COPY,
//! which costs the server least.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use driftless_core::error::{Error, Result};
use driftless_core::model::ChangeOp;
use driftless_core::row_store::RowStore;
use futures_util::SinkExt;

use super::changes_by_table::ChangesByTable;
use super::column_mapping::TableColumnMapping;
use super::column_mapping_cache::ColumnMappingCache;
use super::statement_builder::{self, StatementInput, StatementInputColumn};
use super::statement_pipeline::{StatementPipeline, StatementPurpose, TransactionFailure, start};
use crate::column_arrays::{
    BufferPool, ColumnArray, EncodedParameter, TEXT_OID, ValueEncoding, copy_header, copy_row,
    copy_trailer, copy_value,
};
use crate::destination::destination_session::DestinationSession;
use crate::raw::sequences::set_statement;
use crate::row_body::ColumnValue;
use crate::sql_name::TableName;

/// LIMIT: bytes of rows in one statement's parameters. The server holds several copies of a parameter. With rows of 0.5
/// KiB and two cores, arrays of 100 to 10 000 rows reached 140 000 to 190 000 upserts/s, and a temporary table 93 000.
const STATEMENT_BYTES: usize = 1 << 20;
/// LIMIT: bytes of COPY data that the driver gets at once. Larger pieces would take more memory, smaller ones more
/// system calls.
const COPY_BYTES: usize = 128 << 10;

/// What a writer needs to send rows.
pub(crate) struct RowSender<'a> {
    /// The session that sends the rows.
    pub session: &'a mut DestinationSession,
    /// The cached definitions of the destination's tables.
    pub bindings: &'a mut ColumnMappingCache,
    /// The statements that are not answered yet.
    pub pipeline: StatementPipeline,
    /// Buffers for reuse.
    pub buffers: BufferPool,
    /// The source's current rows, if driftless can read them. They show which of two conflicting rows is outdated.
    pub source: Option<Arc<dyn RowStore>>,
    /// Whether driftless also writes the source's later changes. Only then may it skip an outdated incoming row.
    pub follows_changes: bool,
    /// Whether the server refused to start a COPY. The driver can then no longer match answers to requests.
    pub out_of_sync: bool,
}

/// Rows to send.
pub(crate) trait OutgoingRows: Sync {
    /// Number of rows.
    fn count(&self) -> usize;
    /// Calls `value` for each value of row `index`, with its index in the row. Returns the number of bytes.
    fn each(
        &self,
        index: usize,
        value: &mut dyn FnMut(usize, ColumnValue<'_>) -> Result<()>,
    ) -> Result<usize>;
}

impl RowSender<'_> {
    /// Runs a statement over `rows`, in several chunks if they are large. `text` builds the statement's SQL.
    ///
    /// `columns` selects the columns to send, by index in the source's table. The first `keys` of these columns take
    /// their values from the rows' keys. If `step` is `Patch`, the number of rows is added as the last parameter.
    pub(crate) async fn run(
        &mut self,
        binding: &TableColumnMapping,
        columns: &[usize],
        keys: usize,
        rows: &dyn OutgoingRows,
        step: StatementPurpose,
        text: &(dyn Fn(&StatementInput<'_>) -> String + Sync),
    ) -> Result<(), TransactionFailure> {
        if rows.count() == 0 {
            return Ok(());
        }
        if !binding.in_arrays(columns) || self.session.must_hide(&binding.shape) {
            return self
                .run_temporary(binding, columns, keys, rows, step, text)
                .await;
        }
        let mut next = 0;
        while next < rows.count() {
            let (count, feed, mut parameters) =
                self.array_feed(binding, columns, keys, rows, next, STATEMENT_BYTES)?;
            next += count;
            parameters.extend(self.row_count_parameter(step, count));
            self.execute(&text(&feed), parameters, step).await?;
        }
        Ok(())
    }

    /// Encodes one chunk of `rows` as arrays, one array per column. The chunk begins at row `from`, and ends once it
    /// has `limit` bytes. Returns the chunk's number of rows, a [`StatementInput`] that describes the arrays, and the
    /// arrays themselves. See [`RowSender::run`] for `columns` and `keys`.
    pub(crate) fn array_feed<'b>(
        &self,
        binding: &'b TableColumnMapping,
        columns: &[usize],
        keys: usize,
        rows: &dyn OutgoingRows,
        from: usize,
        limit: usize,
    ) -> Result<(usize, StatementInput<'b>, Vec<EncodedParameter>)> {
        let mut arrays: Vec<ColumnArray> = columns
            .iter()
            .map(|_| ColumnArray::new(&self.buffers))
            .collect();
        let mut count = 0;
        let mut bytes = 0;
        while from + count < rows.count() && bytes < limit {
            bytes += rows.each(
                from + count,
                &mut |column, value| match arrays.get_mut(column) {
                    Some(array) => array.push(value),
                    None => Err(Error::corrupt(
                        "cannot write a row: it has more columns than its table",
                    )),
                },
            )?;
            count += 1;
        }
        let encoded = |((&index, array), form): ((&usize, ColumnArray), ValueEncoding)| {
            (
                binding.feed_column(index, array.form(form)),
                array.finish(binding.column(index).oid, form),
            )
        };
        let (columns, parameters) = columns
            .iter()
            .zip(arrays)
            .zip(binding.forms(columns, keys))
            .map(encoded)
            .unzip();
        Ok((
            count,
            StatementInput {
                columns,
                temporary: None,
                constants: &binding.backfills,
            },
            parameters,
        ))
    }

    /// Sets the sequences that have changed.
    pub(crate) async fn sequences(
        &mut self,
        sorted: &ChangesByTable<'_>,
    ) -> Result<(), TransactionFailure> {
        if sorted.sequences.is_empty() {
            return Ok(());
        }
        let [mut schemas, mut names, mut values] =
            [(); 3].map(|()| ColumnArray::new(&self.buffers));
        for &index in &sorted.sequences {
            let row = sorted.changes.row(index as usize);
            let name = std::str::from_utf8(row.key)
                .ok()
                .and_then(|name| name.parse::<TableName>().ok());
            if let (ChangeOp::Put, Some(name)) = (row.op, name) {
                schemas.push(ColumnValue::Text(name.schema.as_bytes()))?;
                names.push(ColumnValue::Text(name.name.as_bytes()))?;
                values.push(ColumnValue::Text(row.body))?;
            }
        }
        let parameters =
            [schemas, names, values].map(|array| array.finish(TEXT_OID, ValueEncoding::Text));
        self.execute(
            &set_statement(true),
            parameters.into(),
            StatementPurpose::Data,
        )
        .await
    }

    /// Returns the number of rows as the last parameter of a patch statement; `None` for other statements.
    fn row_count_parameter(
        &self,
        step: StatementPurpose,
        count: usize,
    ) -> Option<EncodedParameter> {
        (step == StatementPurpose::Patch)
            .then(|| EncodedParameter::raw(&(count as i64).to_be_bytes(), &self.buffers))
    }

    /// Sends a command about the transaction itself, such as BEGIN.
    pub(crate) async fn control(&mut self, text: &'static str) {
        let client = Arc::clone(&self.session.client);
        let pending = start(async move { client.batch_execute(text).await.map(|()| 0) }).await;
        self.pipeline.push(StatementPurpose::Control, pending);
    }

    /// Sends a statement, and returns before it is answered.
    pub(crate) async fn execute(
        &mut self,
        text: &str,
        parameters: Vec<EncodedParameter>,
        step: StatementPurpose,
    ) -> Result<(), TransactionFailure> {
        let statement = self
            .pipeline
            .check(self.session.prepare(text).await, step)
            .await?;
        let client = Arc::clone(&self.session.client);
        let pending = start(async move { client.execute_raw(&statement, parameters).await }).await;
        self.pipeline.push(step, pending);
        Ok(())
    }

    async fn run_temporary(
        &mut self,
        binding: &TableColumnMapping,
        columns: &[usize],
        keys: usize,
        rows: &dyn OutgoingRows,
        step: StatementPurpose,
        text: &(dyn Fn(&StatementInput<'_>) -> String + Sync),
    ) -> Result<(), TransactionFailure> {
        let forms = binding.forms(columns, keys);
        let columns: Vec<StatementInputColumn<'_>> = columns
            .iter()
            .zip(&forms)
            .map(|(&index, &form)| binding.feed_column(index, form))
            .collect();
        // The binary form of type text is the text, so values of both forms fit one COPY.
        let source = |(i, column): (usize, &StatementInputColumn<'_>)| match column.form {
            ValueEncoding::Binary => format!("{} as c{i}", column.name),
            ValueEncoding::Text => format!("null::text as c{i}"),
        };
        let sources: Vec<String> = columns.iter().enumerate().map(source).collect();
        let source = format!(
            "as select {} from {} with no data",
            sources.join(", "),
            binding.target.sql
        );
        let table = self.session.temporary(&source);
        let made = format!(
            "create temp table if not exists {table} on commit delete rows {source}; truncate {table}"
        );
        self.pipeline
            .check(self.session.client.batch_execute(&made).await, step)
            .await?;
        let names: Vec<String> = (0..columns.len()).map(|i| format!("c{i}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        self.copy(
            &statement_builder::copy(&table, &names, ValueEncoding::Binary),
            ValueEncoding::Binary,
            rows,
            &forms,
        )
        .await?;
        let feed = StatementInput {
            columns,
            temporary: Some(&table),
            constants: &binding.backfills,
        };
        let parameters = self
            .row_count_parameter(step, rows.count())
            .into_iter()
            .collect();
        self.execute(&text(&feed), parameters, step).await
    }

    /// Sends rows by the COPY statement `text`, with data in `form`. `forms` are the forms of the columns. Returns
    /// before the server has answered the end of the COPY.
    pub(crate) async fn copy(
        &mut self,
        text: &str,
        form: ValueEncoding,
        rows: &dyn OutgoingRows,
        forms: &[ValueEncoding],
    ) -> Result<(), TransactionFailure> {
        // After a failed statement the server refuses COPY, and the session would become unusable. So wait for the
        // answers first.
        if self.pipeline.writes_rows() {
            self.pipeline.drain().await?;
        }
        let statement = self
            .pipeline
            .check(self.session.prepare(text).await, StatementPurpose::Data)
            .await?;
        let sink = self.session.client.copy_in::<_, Bytes>(&statement).await;
        self.out_of_sync |= sink.is_err();
        let mut sink = Box::pin(self.pipeline.check(sink, StatementPurpose::Data).await?);
        let columns = forms.len();
        let mut out = BytesMut::with_capacity(COPY_BYTES + COPY_BYTES / 4);
        copy_header(&mut out, form);
        for index in 0..rows.count() {
            copy_row(&mut out, form, columns)?;
            rows.each(index, &mut |column, value| {
                copy_value(
                    &mut out,
                    form,
                    forms.get(column).copied(),
                    value,
                    column + 1 == columns,
                )
            })?;
            if out.len() >= COPY_BYTES {
                // Ignore this error: the server's answer to the COPY says what failed.
                if sink.feed(out.split().freeze()).await.is_err() {
                    break;
                }
                out.reserve(COPY_BYTES + COPY_BYTES / 4);
            }
        }
        copy_trailer(&mut out, form);
        if !out.is_empty() {
            drop(sink.feed(out.freeze()).await);
        }
        // The first poll of `finish` passes the end of the data to the driver only if the driver has room. Without this
        // flush, later requests could wait forever.
        drop(sink.flush().await);
        let pending = start(async move { sink.as_mut().finish().await }).await;
        self.pipeline.push(StatementPurpose::Data, pending);
        Ok(())
    }
}
