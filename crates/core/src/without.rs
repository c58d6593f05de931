//! Empty implementations of contract methods, for backends that do not need them.
//!
//! The contracts have no default methods, because a wrapper could forget to forward one. Instead, each implementation
//! names the methods that it leaves empty:
//!
//! ```text
//! impl Source for FileSource {
//!     without!(kept, keep, is_near_limit);
//! }
//! ```

/// Implements the named methods of [`Source`](crate::source::Source), [`Store`](crate::store::Store),
/// [`Sink`](crate::sink::Sink) or [`Converter`](crate::convert::Converter) for a type that has nothing to do in them.
#[macro_export]
macro_rules! without {
    ($($method:ident),+ $(,)?) => { $($crate::without!(@ $method);)+ };
    (@ repin) => {
        fn repin(&self) -> $crate::source::Fut<'_, $crate::model::Checkpoint> {
            self.pin()
        }
    };
    (@ kept) => {
        fn kept(&self) -> $crate::source::Fut<'_, Option<$crate::model::Checkpoint>> {
            Box::pin(async { Ok(None) })
        }
    };
    (@ keep) => {
        fn keep<'a>(&'a self, _from: &'a $crate::model::Checkpoint) -> $crate::source::Fut<'a, ()> {
            Box::pin(async { Ok(()) })
        }
    };
    (@ problem) => {
        fn problem(&self) -> Option<String> {
            None
        }
    };
    (@ is_near_limit) => {
        fn is_near_limit(&self) -> bool {
            false
        }
    };
    (@ begin) => {
        fn begin(&self) -> $crate::source::Fut<'_, ()> {
            Box::pin(async { Ok(()) })
        }
    };
    (@ stamp) => {
        fn stamp(&self, _table: &$crate::model::Table) -> Option<$crate::store::Stamp> {
            None
        }
    };
    (@ visible) => {
        fn visible(&self) -> $crate::source::Fut<'_, ()> {
            Box::pin(async { Ok(()) })
        }
    };
    (@ frozen) => {
        fn frozen(&self) -> $crate::source::Fut<'_, Option<Box<dyn $crate::store::Store>>> {
            Box::pin(async { Ok(None) })
        }
    };
    (@ attach_source) => {
        fn attach_source(&self, _source: &std::sync::Arc<dyn $crate::store::Store>) {}
    };
    (@ heartbeat) => {
        fn heartbeat<'a>(
            &'a self,
            _stream: &'a $crate::model::StreamId,
            _lane: u16,
            _epoch: u64,
        ) -> $crate::source::Fut<'a, ()> {
            Box::pin(async { Ok(()) })
        }
    };
    (@ prepare) => {
        fn prepare<'a>(
            &'a self,
            _tables: &'a [std::sync::Arc<$crate::model::Table>],
            _load: bool,
        ) -> $crate::source::Fut<'a, ()> {
            Box::pin(async { Ok(()) })
        }
    };
    (@ preflight) => {
        fn preflight<'a>(
            &'a self,
            _claim: &'a $crate::model::Claim,
            _tables: &'a [std::sync::Arc<$crate::model::Table>],
            _load: bool,
        ) -> $crate::source::Fut<'a, Vec<$crate::model::Finding>> {
            Box::pin(async { Ok(Vec::new()) })
        }
    };
    (@ lost) => {
        fn lost<'a>(
            &'a self,
            _tables: &'a [std::sync::Arc<$crate::model::Table>],
        ) -> $crate::source::Fut<'a, Vec<String>> {
            Box::pin(async { Ok(Vec::new()) })
        }
    };
    (@ settle) => {
        fn settle<'a>(&'a self, _tables: &'a [std::sync::Arc<$crate::model::Table>]) -> $crate::source::Fut<'a, ()> {
            Box::pin(async { Ok(()) })
        }
    };
    (@ forget) => {
        fn forget<'a>(
            &'a self,
            stream: &'a $crate::model::StreamId,
            _seen: &'a $crate::model::StreamRecord,
        ) -> $crate::source::Fut<'a, ()> {
            let what = format!("cannot forget stream {stream}: this destination does not support it");
            Box::pin(async { Err($crate::error::Error::config(what)) })
        }
    };
    (@ left_out) => {
        fn left_out(&self, _row: $crate::model::Row<'_>) -> $crate::error::Result<Option<$crate::convert::LeftOut>> {
            Ok(None)
        }
    };
    (@ expires) => {
        fn expires(&self, row: $crate::model::Row<'_>, from_sink: bool) -> $crate::error::Result<bool> {
            self.expired(row, from_sink, $crate::convert::FAR)
        }
    };
    (@ identity_key) => {
        fn identity_key(&self) -> Option<&'static [u8]> {
            None
        }
    };
    (@ identity) => {
        fn identity(&self, _row: $crate::model::Row<'_>, _from_sink: bool) -> $crate::error::Result<Option<String>> {
            Ok(None)
        }
    };
    (@ heartbeats) => {
        fn heartbeats(&self) -> Option<&'static [u8]> {
            None
        }
    };
    (@ parse_heartbeat) => {
        fn parse_heartbeat(
            &self,
            _row: $crate::model::Row<'_>,
            _from_sink: bool,
        ) -> $crate::error::Result<Option<$crate::convert::Heartbeat>> {
            Ok(None)
        }
    };
}
