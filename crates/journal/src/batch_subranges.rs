//! Finds the part of a batch that is new to the journal, and cuts it into runs. Pure: does no I/O.
//!
//! Invariant: a journal holds every change of a partition once, in order. The journal skips changes that it already
//! has, and refuses a batch that would leave a gap. If a source reconnects within a transaction, it sends the whole
//! transaction again. Each change keeps its *ordinal*, its number within the transaction, so the journal can recognize
//! the repeated changes. If the positions do not show which changes are new, the journal returns an error.

use std::ops::Range;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, Position};

/// A part of a batch: the indexes of its changes and of its resume points, and the position before them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchSubrange {
    pub(crate) rows: Range<usize>,
    pub(crate) points: Range<usize>,
    pub(crate) base: Position,
}

impl BatchSubrange {
    pub(crate) fn whole(batch: &ChangeBatch) -> Self {
        Self {
            rows: 0..batch.len(),
            points: 0..batch.resume_points().len(),
            base: batch.base().clone(),
        }
    }

    /// Returns the part of `batch` after the position `reached`, or `None` if the batch holds nothing after it.
    ///
    /// # Errors
    /// PositionLost, when the batch begins after `reached`; Bug, when the positions do not show which part is new.
    pub(crate) fn after(batch: &ChangeBatch, reached: &Position) -> Result<Option<Self>> {
        let base = batch.base();
        if base > reached {
            return Err(Error::position_lost(format!(
                "cannot write to the journal: the changes of {} between {reached} and {base} are missing",
                batch.partition
            )));
        }
        let points = batch.resume_points();
        let passed = points.partition_point(|point| point.upto <= *reached);
        let last = passed.checked_sub(1).map(|index| &points[index]);
        let (boundary, begin) = last.map_or((base, 0), |point| (&point.upto, point.changes));
        // The end of the first source transaction of which the journal may lack changes.
        let end = points
            .get(passed)
            .map_or(batch.len(), |point| point.changes);
        let from = if boundary == reached {
            begin
        } else if *reached == Position::End {
            batch.len()
        } else if batch.steps != ChangePositionScheme::Ordinal {
            begin + partition_point(begin..end, |index| batch.position(index) <= *reached)
        } else if boundary.boundary() == reached.boundary() {
            let has = usize::try_from(reached.ordinal() - boundary.ordinal()).unwrap_or(usize::MAX);
            begin.saturating_add(has).min(end)
        } else if begin == end {
            end
        } else {
            // `reached` comes from an earlier stream of the source, and this stream does not have that position. So the
            // journal may or may not have this transaction already.
            return Err(Error::bug(format!(
                "cannot write to the journal: its last position, {} {reached}, lies inside a transaction that the \
                 source now sends",
                batch.partition
            )));
        };
        let piece = Self {
            rows: from..batch.len(),
            points: passed..points.len(),
            base: reached.clone(),
        };
        Ok((!piece.is_empty()).then_some(piece))
    }

    /// Cuts off the first changes and returns them: as many as fit into a run of about `bytes`, but at least one if any
    /// is left.
    pub(crate) fn split_off(&mut self, batch: &ChangeBatch, bytes: usize) -> Self {
        let mut sum = 0;
        let mut end = self.rows.start;
        while end < self.rows.end && (end == self.rows.start || sum < bytes) {
            let row = batch.row(end);
            sum += row.key.len() + row.body.len() + row.from.map_or(0, <[u8]>::len) + 40;
            end += 1;
        }
        let points = &batch.resume_points()[self.points.clone()];
        let middle = self.points.start + points.partition_point(|point| point.changes <= end);
        let front = Self {
            rows: self.rows.start..end,
            points: self.points.start..middle,
            base: self.base.clone(),
        };
        self.base = front.end(batch);
        self.rows.start = end;
        self.points.start = middle;
        front
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.points.is_empty()
    }

    /// Returns the position after this piece: the position of its last resume point, advanced by the changes after that
    /// resume point.
    pub(crate) fn end(&self, batch: &ChangeBatch) -> Position {
        let point = batch.resume_points()[self.points.clone()].last();
        let (at, changes) = point.map_or((&self.base, self.rows.start), |point| {
            (&point.upto, point.changes)
        });
        let more = self.rows.end.saturating_sub(changes);
        match batch.steps {
            _ if more == 0 => at.clone(),
            ChangePositionScheme::Ordinal => at.plus(more as u64),
            ChangePositionScheme::Key | ChangePositionScheme::Cursor => {
                batch.position(self.rows.end - 1)
            }
        }
    }
}

/// Counts the leading indexes of `range` for which `passed` returns true, by binary search.
fn partition_point(range: Range<usize>, passed: impl Fn(usize) -> bool) -> usize {
    let mut low = range.start;
    let mut high = range.end;
    while low < high {
        let middle = low + (high - low) / 2;
        if passed(middle) {
            low = middle + 1
        } else {
            high = middle
        }
    }
    low - range.start
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use driftless_core::error::ErrorKind;
    use driftless_core::model::{ChangeOp, PartitionId};

    use super::*;

    /// A batch that starts at `base`. In `plan`, a letter is a change of that key, and a number is a resume point.
    fn batch(base: Position, steps: ChangePositionScheme, plan: &str) -> ChangeBatch {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(&PartitionId::new("p"), base, steps);
        let table = batch.table(&Arc::default());
        for word in plan.split_whitespace() {
            match word {
                "end" => batch.resume_at(Position::End),
                _ if word.starts_with(|c: char| c.is_ascii_digit()) => {
                    batch.resume_at(Position::at(word))
                }
                _ => batch.push(ChangeOp::Put, false, table, word.as_bytes(), b"", 0),
            }
        }
        batch
    }

    /// Returns the part of `batch` that is new after `reached`: its base, and then the part itself, written like
    /// `plan`.
    fn new(batch: &ChangeBatch, reached: Position) -> String {
        match BatchSubrange::after(batch, &reached) {
            Err(error) => format!("{:?}", error.kind()),
            Ok(None) => "nothing".to_owned(),
            Ok(Some(piece)) => {
                let mut out = vec![piece.base.to_string()];
                for index in piece.rows.start..=piece.rows.end {
                    let points = batch.resume_points()[piece.points.clone()]
                        .iter()
                        .filter(|point| point.changes == index);
                    out.extend(points.map(|point| point.upto.to_string()));
                    if index < piece.rows.end {
                        out.push(String::from_utf8_lossy(batch.row(index).key).into_owned());
                    }
                }
                out.join(" ")
            }
        }
    }

    #[test]
    fn changes_already_in_the_journal_are_skipped() {
        let at = |n: &str| Position::at(n);
        let read = batch(at("10"), ChangePositionScheme::Ordinal, "a b 20 c 30 d e");
        for (reached, expected) in [
            (at("10"), "@10 a b @20 c @30 d e"),
            (at("10").plus(1), "@10#1 b @20 c @30 d e"),
            (at("10").plus(2), "@10#2 @20 c @30 d e"),
            (at("20"), "@20 c @30 d e"),
            (at("30"), "@30 d e"),
            (at("30").plus(1), "@30#1 e"),
            (at("30").plus(2), "nothing"),
            (at("30").plus(7), "nothing"),
            (Position::End, "nothing"),
            (at("05"), "PositionLost"),
            // The batch has no resume point at 15, because a later mark replaces one that no change follows. So `a` and
            // `b` may lie before or after 15.
            (at("15"), "Bug"),
            (at("25"), "Bug"),
            (at("35"), "Bug"),
            (at("15").plus(1), "Bug"),
        ] {
            assert_eq!(new(&read, reached.clone()), expected, "{reached}");
        }
        assert_eq!(
            new(
                &batch(at("10"), ChangePositionScheme::Ordinal, ""),
                at("10")
            ),
            "nothing"
        );
        assert_eq!(
            new(
                &batch(at("10"), ChangePositionScheme::Ordinal, "20"),
                at("15")
            ),
            "@15 @20"
        );
        assert_eq!(
            new(
                &batch(at("10"), ChangePositionScheme::Ordinal, "20"),
                at("35")
            ),
            "nothing"
        );
        assert_eq!(
            new(
                &batch(at("10"), ChangePositionScheme::Ordinal, "20 a 30"),
                at("15")
            ),
            "@15 @20 a @30"
        );
        // This batch begins within a transaction, after its first two changes.
        let within = batch(at("10").plus(2), ChangePositionScheme::Ordinal, "c d 20");
        assert_eq!(new(&within, at("10").plus(3)), "@10#3 d @20");
        assert_eq!(new(&within, at("10").plus(1)), "PositionLost");
        let keys = batch(at("a"), ChangePositionScheme::Key, "b c e");
        assert_eq!(new(&keys, at("c")), "@c e");
        assert_eq!(new(&keys, at("d")), "@d e");
        assert_eq!(new(&keys, at("e")), "nothing");
    }

    #[test]
    fn pieces_join_without_losing_changes() {
        let read = batch(
            Position::at("10"),
            ChangePositionScheme::Ordinal,
            "a b 20 c 30 d e",
        );
        for reached in [
            Position::at("10"),
            Position::at("10").plus(1),
            Position::at("20"),
        ] {
            let whole = BatchSubrange::after(&read, &reached).unwrap().unwrap();
            for bytes in [0, 41, 82, 1000] {
                let mut rest = whole.clone();
                let mut at = reached.clone();
                let mut rows = Vec::new();
                let mut points = Vec::new();
                while !rest.is_empty() {
                    let front = rest.split_off(&read, bytes);
                    assert_eq!(front.base, at);
                    at = front.end(&read);
                    rows.extend(front.rows);
                    points.extend(front.points);
                }
                assert_eq!(
                    (rows, points),
                    (whole.rows.clone().collect(), whole.points.clone().collect())
                );
                assert_eq!(at, Position::at("30").plus(2));
            }
        }
        assert_eq!(
            BatchSubrange::whole(&read).end(&read),
            Position::at("30").plus(2)
        );
        assert_eq!(read.position(4), Position::at("30").plus(2));
    }

    #[test]
    fn gap_error_names_both_positions() {
        let error = BatchSubrange::after(
            &batch(Position::at("8"), ChangePositionScheme::Ordinal, ""),
            &Position::at("5"),
        )
        .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PositionLost);
        assert!(
            error
                .to_string()
                .contains("the changes of p between @5 and @8 are missing"),
            "{error}"
        );
    }
}
