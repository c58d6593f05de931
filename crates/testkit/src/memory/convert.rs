//! The converter between two memory stores, which passes bodies on unchanged. Pure.

use driftless_core::convert::{Converter, Verdict};
use driftless_core::error::Result;
use driftless_core::model::{Micros, Row};

use crate::memory::Body;

/// Returns the converter between two memory stores. It passes bodies on unchanged. Rows do not expire.
pub fn converter() -> Box<dyn Converter> {
    Box::new(Same)
}

struct Same;

impl Converter for Same {
    fn translate(&self, _: Row<'_>, _: Micros, _: &mut Vec<u8>) -> Result<Verdict> {
        Ok(Verdict::AsIs)
    }

    fn fill(&self, older: Row<'_>, patch: Row<'_>, out: &mut Vec<u8>) -> Result<bool> {
        let filled = Body::read(patch.body)?.filled(Body::read(older.body)?);
        filled.write(out);
        Ok(filled.is_whole())
    }

    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool> {
        Ok(source.body == sink.body)
    }

    fn expired(&self, _: Row<'_>, _: bool, _: Micros) -> Result<bool> {
        Ok(false)
    }
}
