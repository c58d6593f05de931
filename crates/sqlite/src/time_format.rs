//! Converts times to the form in which Teleport's SQLite backend stores them, and back.
//!
//! Teleport passes times to its SQLite driver, which writes TEXT in UTC: `YYYY-MM-DD HH:MM:SS[.fraction]+00:00`. The
//! fraction has up to nine digits, without trailing zeros, and is left out if it is 0. Teleport compares these texts
//! byte by byte, so `format` writes exactly this form. [`parse`] also takes the other forms that the driver reads (no
//! fraction or seconds, `T`, `Z`, no zone, another zone), because older files contain them. `from_integer` reads
//! whole numbers. Times are nanoseconds since the Unix epoch.

use jiff::SignedDuration;
use jiff::civil::DateTime;

const SECOND: i128 = 1_000_000_000;

/// The Unix epoch: 1970-01-01T00:00:00.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The last time with a year of four digits. Any later time is stored as this one.
pub const LAST: i128 = 253_402_300_800 * SECOND - 1;

/// The first time with a year of four digits. Any earlier time is stored as this one.
pub const FIRST: i128 = -62_167_219_200 * SECOND;

/// Formats a time as Teleport's SQLite driver does. `nanos`: nanoseconds since the Unix epoch. The time is clamped to
/// the years 0000 to 9999.
pub fn format(nanos: i128) -> String {
    let civil = civil(nanos);
    format!("{} {}+00:00", civil.date(), civil.time())
}

/// Returns a time in a text form of fixed width, `YYYY-MM-DDTHH:MM:SS.nnnnnnnnnZ`, so that byte order is the order of
/// time.
pub fn fixed(nanos: i128) -> String {
    format!("{:.9}Z", civil(nanos))
}

fn civil(nanos: i128) -> DateTime {
    // This uses `DateTime`, because jiff's `Timestamp` ends a day before the year 9999 does.
    EPOCH
        .checked_add(SignedDuration::from_nanos_i128(nanos.clamp(FIRST, LAST)))
        .expect("the bounds are dates")
}

/// Parses a time that is stored as TEXT. Returns `None` for a form that Teleport's SQLite driver does not accept.
pub fn parse(text: &[u8]) -> Option<i128> {
    let text = std::str::from_utf8(text).ok()?;
    let (date, mut rest) = text.split_at_checked(10)?;
    let year = number(date, 0, 4)?;
    let month = number(date, 5, 2)?;
    let day = number(date, 8, 2)?;
    if at(date, 4)? != b'-' || at(date, 7)? != b'-' {
        return None;
    }
    let mut clock = [0i128; 4]; // hour, minute, second, nanosecond
    if let Some(after) = rest.strip_prefix([' ', 'T']) {
        rest = time_of_day(after, &mut clock)?;
    }
    let offset = zone(rest)?;
    let year = i16::try_from(year).ok()?;
    let month = i8::try_from(month).ok()?;
    let day = i8::try_from(day).ok()?;
    let midnight = DateTime::new(year, month, day, 0, 0, 0, 0).ok()?;
    let midnight = midnight.duration_since(EPOCH).as_nanos();
    let [hour, minute, second, nanos] = clock;
    // A leap second is read as the first moment of the next minute, because Unix time has no leap seconds.
    if hour > 23 || minute > 59 || second > 60 {
        return None;
    }
    Some(midnight + (hour * 3600 + minute * 60 + second - offset) * SECOND + nanos)
}

/// Reads a time that is stored as a whole number, as Teleport's SQLite driver does. The unit is seconds, or
/// milliseconds if the number is above 10^12.
pub(crate) fn from_integer(value: i64) -> i128 {
    let value = i128::from(value);
    if value.abs() > 1_000_000_000_000 {
        value * 1_000_000
    } else {
        value * SECOND
    }
}

/// Reads `HH:MM[:SS[.fraction]]` into `clock` (hour, minute, second, nanosecond). Returns the text after it.
fn time_of_day<'a>(text: &'a str, clock: &mut [i128; 4]) -> Option<&'a str> {
    clock[0] = number(text, 0, 2)?;
    if at(text, 2)? != b':' {
        return None;
    }
    clock[1] = number(text, 3, 2)?;
    let rest = text.get(5..)?;
    let Some(seconds) = rest.strip_prefix(':') else {
        return Some(rest);
    };
    clock[2] = number(seconds, 0, 2)?;
    let rest = seconds.get(2..)?;
    let Some(fraction) = rest.strip_prefix('.') else {
        return Some(rest);
    };
    let digits = fraction.bytes().take_while(u8::is_ascii_digit).count();
    if digits == 0 || digits > 9 {
        return None;
    }
    let (fraction, rest) = fraction.split_at_checked(digits)?;
    clock[3] = fraction.parse::<i128>().ok()? * 10i128.pow(u32::try_from(9 - digits).ok()?);
    Some(rest)
}

/// Reads a time zone, and returns its seconds east of UTC. An empty text means UTC.
fn zone(text: &str) -> Option<i128> {
    // From Teleport 19 on, the driver writes Go's `Time.String`: ` +0000 UTC`, maybe followed by the monotonic clock.
    let (text, is_named) = text
        .strip_prefix(' ')
        .map_or((text, false), |rest| (rest, true));
    let sign = match text.as_bytes().first() {
        None if !is_named => return Some(0),
        Some(b'Z') if text.len() == 1 && !is_named => return Some(0),
        Some(b'+') => 1,
        Some(b'-') => -1,
        _ => return None,
    };
    let minutes = match text.get(5..)?.strip_prefix(' ') {
        Some(name) if is_named && !name.is_empty() => number(text, 3, 2)?,
        None if !is_named && text.len() == 6 && at(text, 3)? == b':' => number(text, 4, 2)?,
        _ => return None,
    };
    Some(sign * (number(text, 1, 2)? * 3600 + minutes * 60))
}

fn at(text: &str, index: usize) -> Option<u8> {
    text.as_bytes().get(index).copied()
}

fn number(text: &str, from: usize, digits: usize) -> Option<i128> {
    let digits = text.get(from..from + digits)?;
    if digits.bytes().all(|digit| digit.is_ascii_digit()) {
        digits.parse().ok()
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const T: i128 = 1_775_044_800 * SECOND;

    #[test]
    fn times_are_written_in_the_drivers_format() {
        for (nanos, text) in [
            (T, "2026-04-01 12:00:00+00:00"),
            (T + 630 * SECOND, "2026-04-01 12:10:30+00:00"),
            (
                T + 630 * SECOND + 120_000_000,
                "2026-04-01 12:10:30.12+00:00",
            ),
            (T + 1, "2026-04-01 12:00:00.000000001+00:00"),
            (0, "1970-01-01 00:00:00+00:00"),
            (-1, "1969-12-31 23:59:59.999999999+00:00"),
            (LAST + 5, "9999-12-31 23:59:59.999999999+00:00"),
            (FIRST - 5, "0000-01-01 00:00:00+00:00"),
        ] {
            assert_eq!(format(nanos), text);
        }
    }

    #[test]
    fn each_time_format_of_the_driver_is_parsed() {
        for (text, nanos) in [
            ("2026-04-01 12:00:00+00:00", T),
            ("2026-04-01T12:00:00Z", T),
            ("2026-04-01 12:00:00", T),
            ("2026-04-01 12:00", T),
            ("2026-04-01T12:00+00:00", T),
            ("2026-04-01 14:00:00.5+02:00", T + SECOND / 2),
            ("2026-04-01 07:30:00-04:30", T),
            ("2026-04-01", T - 12 * 3600 * SECOND),
            ("9999-12-31 23:59:59+00:00", 253_402_300_799 * SECOND),
        ] {
            assert_eq!(parse(text.as_bytes()), Some(nanos), "{text}");
        }
        for text in [
            "",
            "soon",
            "2026-04-01 12:00:00.",
            "2026-13-01",
            "2026-02-30",
            "2026-04-01 12:00:00+0000",
            "2026-04-01 25:00",
            "2026-04-01 12:00:00.1234567890",
            "+026-04-01",
            "2026-04-01 é2:00",
        ] {
            assert_eq!(parse(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse(b"\xff\xfe"), None);
        assert_eq!(from_integer(1_775_044_800), T);
        assert_eq!(from_integer(1_775_044_800_000), T);
    }

    proptest! {
        #[test]
        fn format_and_parse_are_inverse(nanos in FIRST..LAST) {
            prop_assert_eq!(parse(format(nanos).as_bytes()), Some(nanos));
            prop_assert_eq!(parse(fixed(nanos).as_bytes()), Some(nanos));
        }

        #[test]
        fn fixed_length_texts_sort_by_time(a in FIRST..LAST, b in FIRST..LAST) {
            prop_assert_eq!(fixed(a).cmp(&fixed(b)), a.cmp(&b));
            prop_assert_eq!(fixed(a).len(), 30);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            parse(&bytes);
        }
    }
}
