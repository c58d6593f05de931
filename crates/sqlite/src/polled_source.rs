//! Follows a backend that keeps no log (`events_off`), by [`PollingSource`]. A pass runs only after a commit.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::polling_source::{
    PolledStore, PollingInterval, PollingSource, StoreChangeProbe,
};
use driftless_core::row_store::RowStore;
use driftless_core::source::BoxedFuture;

use crate::file_reader::{SqliteFileReader, blocking};
use crate::options::SqliteOptions;

pub(crate) fn passes(
    name: String,
    options: &SqliteOptions,
    store: Arc<dyn RowStore>,
) -> PollingSource {
    let reader = Arc::new(SqliteFileReader::new(
        &options.file(),
        options.busy_timeout,
        false,
    ));
    PollingSource::new(
        name,
        store,
        Arc::new(PolledSqliteFile {
            reader,
            least: options.timing.periods.rescan,
        }),
    )
}

struct PolledSqliteFile {
    reader: Arc<SqliteFileReader>,
    least: Duration,
}

impl PolledStore for PolledSqliteFile {
    /// The stamp is the file's change counter, which shows a rollback.
    fn look(&self) -> BoxedFuture<'_, StoreChangeProbe> {
        let reader = Arc::clone(&self.reader);
        Box::pin(blocking(move || {
            let signature = reader.signature()?;
            Ok(StoreChangeProbe {
                lineage: format!("sqlite/{}", signature.file),
                version: signature
                    .is_settled()
                    .then(|| BuildHasherDefault::<DefaultHasher>::new().hash_one(&signature)),
                stamp: signature.counter().to_string(),
            })
        }))
    }

    /// A read can make Teleport wait, so passes take at most a tenth of the time.
    fn pace(&self, _bytes: u64, took: Duration) -> PollingInterval {
        PollingInterval {
            interval: self.least.max(took * 10),
            dollars_a_month: None,
        }
    }

    fn has_transactions(&self) -> bool {
        true
    }
}
