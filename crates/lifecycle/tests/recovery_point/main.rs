//! Which state `restore` and `promote` take in each disaster.
//!
//! Each row of the tables is one test: what the copies have, the command, and its result. Times are seconds.
//! `tests/recovery_model` shows that no order of events leads to harm. These rows say which result is meant, and also
//! cover what the model leaves out: backlogs, interrupted rewinds, timelines and damaged histories.
#![allow(clippy::unwrap_used, missing_docs)] // A failing test panics.

/// Makes a test of each row `name: scene, command => result;`. See [`outcome::describe`] for the result.
macro_rules! rows {
    ($($(#[$doc:meta])* $name:ident: $scene:expr, $command:expr => $result:expr;)*) => {$(
        $(#[$doc])*
        #[test]
        fn $name() {
            let (result, _questions) = $scene.run($command);
            assert_eq!($crate::outcome::describe(&result), $result);
        }
    )*};
}

mod command;
mod outcome;
mod promote;
mod properties;
mod restore_from_backup;
mod restore_from_journal;
mod scene;
mod unaccepted;
