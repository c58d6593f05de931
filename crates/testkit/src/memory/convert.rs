//! The converter between two memory stores, which passes bodies on unchanged. Pure.

use driftless_core::convert::{RowConversionResult, RowConverter};
use driftless_core::error::Result;
use driftless_core::model::{RowChange, UnixMicros};

use crate::memory::MemoryRowBody;

/// Returns the converter between two memory stores. It passes bodies on unchanged. Rows do not expire.
pub fn converter() -> Box<dyn RowConverter> {
    Box::new(IdentityConverter)
}

struct IdentityConverter;

impl RowConverter for IdentityConverter {
    fn translate(
        &self,
        _: RowChange<'_>,
        _: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        Ok(RowConversionResult::AsIs)
    }

    fn fill(&self, older: RowChange<'_>, patch: RowChange<'_>, out: &mut Vec<u8>) -> Result<bool> {
        let filled = MemoryRowBody::read(patch.body)?.filled(MemoryRowBody::read(older.body)?);
        filled.write(out);
        Ok(filled.is_whole())
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        Ok(source.body == sink.body)
    }

    fn expired(&self, _: RowChange<'_>, _: bool, _: UnixMicros) -> Result<bool> {
        Ok(false)
    }
}
