//! Reads all rows of a store, page by page.

use crate::engine::diff::pages::Pages;
use crate::error::Result;
use crate::model::Row;
use crate::store::Store;

/// LIMIT: size of a page in bytes.
const PAGE_BYTES: usize = 256 << 10;

/// Calls `is_match` with each row of a store, until it returns true. Returns whether any row matched.
///
/// # Errors
/// When the store cannot be read, and the errors of `is_match`.
pub async fn any_row(store: &dyn Store, mut is_match: impl FnMut(Row<'_>) -> Result<bool> + Send) -> Result<bool> {
    for range in store.ranges(1).await? {
        let mut pages = Pages::new(store, &range, PAGE_BYTES);
        while let Some(page) = pages.next().await? {
            for row in page.rows() {
                if is_match(row)? {
                    return Ok(true);
                }
            }
        }
    }
    Ok(false)
}
