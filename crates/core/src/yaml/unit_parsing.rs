//! Parses sizes and durations.
//!
//! A size is a whole number with a unit. A duration is a sum of such numbers. Nothing is rounded or guessed: `10K` is
//! refused, because `K` can mean 1 000 or 1 024.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::Offset;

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

/// Parses a duration: a sum of whole numbers, each with `ms`, `s`, `m`, `h` or `d`, such as `5s` or `1h30m`.
pub fn duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    let mut total = Duration::ZERO;
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let (number, tail) = split(rest)?;
        let unit_len = tail
            .find(|c: char| c.is_ascii_digit())
            .unwrap_or(tail.len());
        let (unit, next) = tail.split_at(unit_len);
        let millis: u64 = match unit {
            "ms" => 1,
            "s" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            _ => return None,
        };
        total = total.checked_add(Duration::from_millis(number.checked_mul(millis)?))?;
        rest = next;
    }
    Some(total)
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

/// Reads a moment: a date, a date and a time, `now`, or a [`duration`] before it. Without an offset, it is in UTC.
pub fn moment(text: &str, now: Timestamp) -> Option<Timestamp> {
    let in_utc = || Offset::UTC.to_timestamp(text.parse().ok()?).ok();
    let ago = || {
        now.checked_sub(duration(text).filter(|_| text.ends_with(char::is_alphabetic))?)
            .ok()
    };
    text.parse()
        .ok()
        .or_else(in_utc)
        .or_else(ago)
        .or((text == "now").then_some(now))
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
    fn durations_are_sums_of_whole_units() {
        for (text, millis) in [
            ("5s", Some(5_000)),
            ("24h", Some(86_400_000)),
            ("1h30m", Some(5_400_000)),
            ("250ms", Some(250)),
            ("7d", Some(604_800_000)),
            ("0s", Some(0)),
            ("5", None),
            ("5 s", None),
            ("s", None),
            ("", None),
            ("1.5h", None),
            ("-5s", None),
        ] {
            assert_eq!(duration(text), millis.map(Duration::from_millis), "{text}");
        }
    }
}
