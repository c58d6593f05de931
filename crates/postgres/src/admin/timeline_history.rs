//! Reads timeline history files, which tell where a server's history branched off from older timelines, its ancestors.
//!
//! The format is that of `backend/access/transam/timeline.c`: one line per ancestor, with its number, the position of
//! the branch, and a reason.

use driftless_core::error::{Error, Result};

use crate::wire::lsn::Lsn;

/// The point where a server branched off an older timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalTimelineFork {
    /// Number of the older timeline.
    pub timeline: u32,
    /// The position of the branch. Later records of the older timeline are not part of the server's history.
    pub at: Lsn,
}

/// Reads the text of a history file. Returns the forks, oldest first.
pub(crate) fn parse(text: &str) -> Result<Vec<WalTimelineFork>> {
    let broken = || {
        Error::corrupt(
            "cannot read the timeline history of a PostgreSQL server: a line is malformed",
        )
    };
    text.lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim())
        .filter(|line| !line.is_empty())
        .map(|line| {
            let mut words = line.split_whitespace();
            let timeline = words
                .next()
                .and_then(|word| word.parse().ok())
                .ok_or_else(broken)?;
            let at = words
                .next()
                .and_then(|word| word.parse().ok())
                .ok_or_else(broken)?;
            Ok(WalTimelineFork { timeline, at })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timeline_history_is_parsed_in_order() {
        let text =
            "1\t0/3000000\tno recovery target specified\n\n# comment\n2\t1/A0\tbefore 2026-01-01\n";
        let forks = parse(text).unwrap();
        assert_eq!(
            forks,
            [
                WalTimelineFork {
                    timeline: 1,
                    at: Lsn(0x300_0000)
                },
                WalTimelineFork {
                    timeline: 2,
                    at: Lsn(0x1_0000_00A0)
                }
            ]
        );
        assert!(parse("1 nowhere").is_err());
        assert!(parse("one 0/1").is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[0-9/A-F#\t\n x]{0,60}") {
            drop(parse(&text));
        }
    }
}
