//! Parses sizes, durations and moments.
//!
//! Nothing is rounded or guessed: `10K` is refused, because `K` can mean 1 000 or 1 024.

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp, ZonedDateTime};

/// Says what a size looks like, for errors.
pub const SIZE: &str = "a size such as 256MiB, 50GiB or a number of bytes";
/// Says what a duration looks like, for errors.
pub const DURATION: &str = "a duration such as 500ms, 5s, 10m or 24h";

/// Parses a size in bytes: a plain number, or one with `B`, `KB`, `MB`, `GB`, `TB` (powers of 1 000), `KiB`, `MiB`,
/// `GiB`, `TiB` or `Ki`, `Mi`, `Gi`, `Ti` (powers of 1 024).
pub fn size(text: &str) -> Option<u64> {
    let (number, unit) = split(text.trim())?;
    let factor: u64 = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "ki" | "kib" => 1 << 10,
        "mi" | "mib" => 1 << 20,
        "gi" | "gib" => 1 << 30,
        "ti" | "tib" => 1 << 40,
        _ => return None,
    };
    number.checked_mul(factor)
}

/// Parses a duration such as `5s`, `1h30m`, `90min` or `2 weeks`. Months and years have no fixed length, and are refused.
pub fn duration(text: &str) -> Option<Duration> {
    let span: Span = text.trim().parse().ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    duration.try_into().ok()
}

fn split(text: &str) -> Option<(u64, &str)> {
    let digits = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    Some((number.parse().ok()?, unit))
}

/// What [`moment`] accepts, for errors.
pub const MOMENT: &str = "a time such as 2026-04-01T12:10:30Z, a date, an age such as 1h, or `now`";

/// Reads a moment: a date, a date and a time, `now`, or an age such as `1h` or `2 days ago`. Without an offset or a time
/// zone, it is in UTC.
pub fn moment(text: &str, now: Timestamp) -> Option<Timestamp> {
    let text = text.trim();
    if text == "now" {
        return Some(now);
    }
    if let Ok(age) = text.parse::<Span>() {
        return Some(
            now.to_zoned_datetime(TimeZone::UTC)
                .checked_sub(age.abs())
                .ok()?
                .timestamp(),
        );
    }

    // `date`, Go and PostgreSQL write the zone after a space.
    let text = text
        .strip_suffix(" UTC")
        .or(text.strip_suffix(" GMT"))
        .unwrap_or(text);
    let text = text
        .replace(" +", "+")
        .replace(" -", "-")
        .replace(" Z", "Z");
    if let Ok(exact) = text.parse() {
        return Some(exact);
    }
    if text.contains('[') {
        return Some(text.parse::<ZonedDateTime>().ok()?.timestamp());
    }
    TimeZone::UTC.to_timestamp(text.parse().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_and_fractional_sizes_are_refused() {
        for (text, bytes) in [
            ("0", Some(0)),
            ("4096", Some(4096)),
            ("256MiB", Some(256 << 20)),
            ("50GiB", Some(50 << 30)),
            ("50 GiB", Some(50 << 30)),
            ("1gb", Some(1_000_000_000)),
            ("2Ki", Some(2048)),
            ("10K", None),
            ("1.5GiB", None),
            ("-1", None),
            ("GiB", None),
            ("", None),
            ("99999999TiB", None),
        ] {
            assert_eq!(size(text), bytes, "{text}");
        }
    }

    #[test]
    fn durations_need_a_unit_of_fixed_length() {
        for (text, millis) in [
            ("5s", Some(5_000)),
            ("24h", Some(86_400_000)),
            ("1h30m", Some(5_400_000)),
            ("250ms", Some(250)),
            ("7d", Some(604_800_000)),
            ("0s", Some(0)),
            ("5", None),
            ("5 s", Some(5_000)),
            ("90min", Some(5_400_000)),
            ("1w", Some(604_800_000)),
            ("1 month", None),
            ("s", None),
            ("", None),
            ("1.5h", Some(5_400_000)),
            ("-5s", None),
        ] {
            assert_eq!(duration(text), millis.map(Duration::from_millis), "{text}");
        }
    }

    #[test]
    fn moments_are_read_as_people_type_them() {
        let now = "2026-04-01T13:10:00Z".parse().unwrap();
        for text in [
            "2026-04-01 12:10:00 UTC",
            "2026-04-01 14:10:00 +0200",
            "2026-04-01 07:10 -05:00",
            "2026-04-01 12:10:00 +0000 UTC",
            "2026-04-01T08:10[America/New_York]",
            " 2026-04-01T12:10 ",
            "1h ago",
            "60min",
            "1 hour",
        ] {
            assert_eq!(
                moment(text, now),
                "2026-04-01T12:10:00Z".parse().ok(),
                "{text}"
            );
        }
        for text in [
            "2026-04-01T12:10[Nowhere/City]",
            "2026-04-01 12:10 CEST",
            "42",
            "",
            "@42",
        ] {
            assert_eq!(moment(text, now), None, "{text}");
        }
    }
}
