//! Warns if the two sides of a copy differ, for example in their clocks, encodings or database objects. Pure.

use std::collections::BTreeMap;

use driftless_core::endpoint::EndpointSummary;
use driftless_core::model::CheckFinding;

/// LIMIT: seconds by which a server's clock may differ from this machine's without a warning. Clocks that NTP sets
/// differ by less than one second, and Teleport's shortest leases last for half a minute.
const MAX_CLOCK_SKEW: i64 = 10;

/// How many objects of one type a warning names.
const MAX_NAMED: usize = 3;

/// What to do if the destination lacks database objects, such as views, which driftless does not copy.
const LOAD_SCHEMA: &str = "this pipeline does not copy these; load the schema before the initial snapshot: \
                           `pg_dump --schema-only --no-publications SOURCE | psql DESTINATION`";

/// Returns the warnings for a copy from `source` to `sink`. Each comes with the side that it is about: `src` or `dst`.
pub(crate) fn warnings(
    source: &EndpointSummary,
    sink: &EndpointSummary,
) -> Vec<(&'static str, CheckFinding)> {
    let of_sink = [
        clock(sink),
        encodings(source, sink),
        missing_objects(source, sink),
        expiries(source, sink),
    ];
    let of_sink = of_sink
        .into_iter()
        .flatten()
        .map(|finding| ("dst", finding));
    clock(source)
        .map(|finding| ("src", finding))
        .into_iter()
        .chain(of_sink)
        .collect()
}

fn clock(side: &EndpointSummary) -> Option<CheckFinding> {
    let ahead = side
        .clock_ahead
        .filter(|ahead| ahead.abs() > MAX_CLOCK_SKEW)?;
    let way = if ahead > 0 { "ahead of" } else { "behind" };
    let what = format!(
        "the server's clock is {} s {way} this machine's; the times in the history and the status may be wrong",
        ahead.abs()
    );
    Some(CheckFinding::warning(
        what,
        "synchronize both clocks, for example with NTP",
    ))
}

fn encodings(source: &EndpointSummary, sink: &EndpointSummary) -> Option<CheckFinding> {
    let from = source.encoding.as_deref()?;
    let to = sink.encoding.as_deref()?;
    if from == to || to == "SQL_ASCII" {
        return None;
    }
    let (what, advice) = match (from, to) {
        ("SQL_ASCII", _) => (
            format!(
                "the source's encoding is SQL_ASCII, which allows any bytes; the destination's is {to}, which refuses \
                 rows with invalid text"
            ),
            "create the destination database with `encoding 'SQL_ASCII' locale 'C' template template0`, or correct \
             each row that driftless reports",
        ),
        (_, "UTF8") => return None,
        _ => (
            format!(
                "the destination's encoding {to} lacks characters of the source's {from}, so it refuses rows with them"
            ),
            "create the destination database with `encoding 'UTF8' template template0`",
        ),
    };
    Some(CheckFinding::warning(what, advice))
}

fn missing_objects(source: &EndpointSummary, sink: &EndpointSummary) -> Option<CheckFinding> {
    let mut by_type: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for object in source
        .objects
        .iter()
        .filter(|object| !sink.objects.contains(object))
    {
        by_type.entry(&object.0).or_default().push(&object.1);
    }
    let counts = by_type.iter().map(|(kind, names)| {
        let more = if names.len() > MAX_NAMED { ", …" } else { "" };
        let some = names[..names.len().min(MAX_NAMED)].join(", ");
        let plural = if names.len() == 1 { "" } else { "s" };
        format!("{} {kind}{plural} ({some}{more})", names.len())
    });
    let what = format!(
        "the destination lacks objects that the source has: {}",
        counts.collect::<Vec<_>>().join(", ")
    );
    (!by_type.is_empty()).then(|| CheckFinding::warning(what, LOAD_SCHEMA))
}

/// Warns if items expire on one side only.
fn expiries(source: &EndpointSummary, sink: &EndpointSummary) -> Option<CheckFinding> {
    let (what, advice) = match (source.expiry.as_ref()?, sink.expiry.as_ref()?) {
        (from, to) if from == to => return None,
        (Some(from), None) => (
            format!(
                "items expire by attribute `{from}` in the source, but never in the destination"
            ),
            "set the expiry with `aws dynamodb update-time-to-live`: AWS restores and imports tables without it",
        ),
        (_, to) => (
            format!(
                "items expire by attribute `{}` in the destination, but not in the source, so they would vanish only \
                 from the replica",
                to.as_deref().unwrap_or_default()
            ),
            "turn that expiry off with `aws dynamodb update-time-to-live`",
        ),
    };
    Some(CheckFinding::warning(what, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(source: &EndpointSummary, sink: &EndpointSummary) -> Vec<(&'static str, String)> {
        warnings(source, sink)
            .into_iter()
            .map(|(side, finding)| (side, finding.what))
            .collect()
    }

    #[test]
    fn clock_difference_above_ten_seconds_is_a_warning() {
        let at = |ahead| EndpointSummary {
            clock_ahead: ahead,
            ..EndpointSummary::default()
        };
        assert_eq!(told(&at(Some(10)), &at(Some(-10))), []);
        assert_eq!(told(&at(None), &EndpointSummary::default()), []);
        let found = told(&at(Some(-1200)), &at(Some(11)));
        assert!(
            found[0].0 == "src" && found[0].1.contains("1200 s behind"),
            "{found:?}"
        );
        assert!(
            found[1].0 == "dst" && found[1].1.contains("11 s ahead of"),
            "{found:?}"
        );
    }

    #[test]
    fn encodings_that_may_refuse_text_are_a_warning() {
        let of = |encoding: &str| EndpointSummary {
            encoding: Some(encoding.into()),
            ..EndpointSummary::default()
        };
        for (from, to, warns) in [
            ("UTF8", "UTF8", false),
            ("LATIN1", "UTF8", false),
            ("SQL_ASCII", "SQL_ASCII", false),
            ("UTF8", "SQL_ASCII", false),
            ("SQL_ASCII", "UTF8", true),
            ("UTF8", "LATIN1", true),
        ] {
            assert_eq!(
                !told(&of(from), &of(to)).is_empty(),
                warns,
                "{from} to {to}"
            );
        }
        assert_eq!(told(&of("SQL_ASCII"), &EndpointSummary::default()), []);
    }

    #[test]
    fn missing_objects_are_counted_by_type_with_examples() {
        let of = |names: &[&str]| EndpointSummary {
            objects: names
                .iter()
                .map(|name| ("view".to_owned(), (*name).to_owned()))
                .collect(),
            ..EndpointSummary::default()
        };
        assert_eq!(told(&of(&["a", "b"]), &of(&["b", "a", "c"])), []);
        let found = told(&of(&["a", "b", "c", "d", "e"]), &of(&["b"]));
        assert!(found[0].1.ends_with("4 views (a, c, d, …)"), "{found:?}");
        assert!(told(&of(&["a"]), &of(&[]))[0].1.ends_with("1 view (a)"));
    }

    #[test]
    fn expiry_on_one_side_only_is_a_warning() {
        let by = |name: Option<&str>| EndpointSummary {
            expiry: Some(name.map(str::to_owned)),
            ..EndpointSummary::default()
        };
        assert_eq!(told(&by(Some("at")), &by(Some("at"))), []);
        assert_eq!(told(&by(Some("at")), &EndpointSummary::default()), []);
        assert!(
            told(&by(Some("at")), &by(None))[0]
                .1
                .contains("by attribute `at` in the source, but never")
        );
        assert!(
            told(&by(None), &by(Some("at")))[0]
                .1
                .contains("by attribute `at` in the destination, but not")
        );
    }
}
