//! How long a backend keeps audit events.

use std::fmt;
use std::time::Duration;

/// How long audit events are kept. A longer retention is the greater one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventRetention {
    /// Events are deleted at this age.
    For(Duration),
    /// Events are never deleted.
    Forever,
}

impl EventRetention {
    /// What a cluster uses if nothing is set.
    pub const USUAL: Self = Self::For(Duration::from_secs(365 * 86_400));

    /// Reads `forever`, or a duration of Go such as `61320h0m0s`, which may also have the units `d`, `mo` (30 days) and
    /// `y` (365 days). Zero means [`Self::USUAL`].
    pub fn parse(text: &str) -> Option<Self> {
        const UNITS: [(&str, f64); 9] = [
            ("ns", 1e-9),
            ("us", 1e-6),
            ("ms", 1e-3),
            ("s", 1.0),
            ("m", 60.0),
            ("h", 3_600.0),
            ("d", 86_400.0),
            ("mo", 2_592_000.0),
            ("y", 31_536_000.0),
        ];
        if text == "forever" {
            return Some(Self::Forever);
        }
        let is_number = |c: char| c.is_ascii_digit() || c == '.';
        let mut rest = if text == "0" { "" } else { text };
        let mut seconds = 0.0;
        while !rest.is_empty() {
            let (number, tail) = rest.split_at(rest.find(|c| !is_number(c))?);
            let (unit, next) = tail.split_at(tail.find(is_number).unwrap_or(tail.len()));
            seconds +=
                number.parse::<f64>().ok()? * UNITS.iter().find(|(name, _)| *name == unit)?.1;
            rest = next;
        }
        let period = Duration::try_from_secs_f64(seconds).ok()?;
        Some(if period.is_zero() {
            Self::USUAL
        } else {
            Self::For(period)
        })
    }

    /// Returns the age at which events are deleted.
    pub fn period(self) -> Option<Duration> {
        if let Self::For(period) = self {
            Some(period)
        } else {
            None
        }
    }
}

/// Writes whole hours, rounded up, which every parser of Go reads.
impl fmt::Display for EventRetention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::For(period) => write!(f, "{}h", period.as_secs().div_ceil(3_600)),
            Self::Forever => f.write_str("forever"),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn retention_is_read_as_a_cluster_writes_it() {
        for (text, read) in [
            ("7y", "61320h"),
            ("61320h0m0s", "61320h"),
            ("1.5d", "36h"),
            ("1mo1m", "721h"),
            ("0", "8760h"),
            ("0s", "8760h"),
            ("forever", "forever"),
        ] {
            assert_eq!(EventRetention::parse(text).unwrap().to_string(), read);
        }
        for text in ["7", "h", "-1h", "1w", "99999999999999999999999y"] {
            assert_eq!(EventRetention::parse(text), None, "{text}");
        }
    }
}
