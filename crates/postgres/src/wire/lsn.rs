//! Positions in PostgreSQL's write-ahead log (LSN), and their text forms.
//!
//! SQL and messages use the server's text form (`0/16B3748`). Stream positions use a fixed-width form
//! (`00000000/016B3748`), which sorts bytewise in log order. The position of a commit is the *end* of its record,
//! because the record's start can equal the end of the previous commit.

use std::fmt;
use std::str::FromStr;

use driftless_core::error::{Error, Result};
use driftless_core::model::Position;

/// A byte position in the write-ahead log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

/// Length of the fixed-width text form, in bytes.
const WIDTH: usize = 17;

impl Lsn {
    /// The position 0, which PostgreSQL uses for "no position".
    pub(crate) const INVALID: Self = Self(0);

    /// Returns the fixed-width form `XXXXXXXX/XXXXXXXX` in upper-case hexadecimal, which sorts bytewise in log order.
    pub fn fixed(self) -> [u8; WIDTH] {
        const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
        let mut text = [b'/'; WIDTH];
        for digit in 0..16 {
            let nibble = (self.0 >> (60 - 4 * digit)) & 0xF;
            text[digit + usize::from(digit >= 8)] = DIGITS[nibble as usize];
        }
        text
    }

    /// Converts this LSN to a stream position.
    pub fn position(self) -> Position {
        Position::at(self.fixed())
    }

    /// Converts a stream position to an LSN; `None` for `Start`.
    pub fn of(position: &Position) -> Result<Option<Self>> {
        let broken = || {
            Error::corrupt(format!(
                "cannot read position {position} of the PostgreSQL stream: expected a position like @00000000/016B3748"
            ))
        };
        match position {
            Position::Start => Ok(None),
            Position::End => Err(broken()),
            Position::At { at, .. } => Self::parse_fixed(at).map(Some).ok_or_else(broken),
        }
    }

    /// Reads the fixed-width form. Any other form of the same position is refused.
    fn parse_fixed(text: &[u8]) -> Option<Self> {
        let lsn: Self = std::str::from_utf8(text).ok()?.parse().ok()?;
        (lsn.fixed() == text).then_some(lsn)
    }
}

/// Writes the server's text form, such as `0/16B3748`.
impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF)
    }
}

/// Reads the server's text form: one to eight hexadecimal digits on each side of a slash (`pg_lsn`).
impl FromStr for Lsn {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let half = |digits: &str| {
            let hex = !digits.is_empty()
                && digits.len() <= 8
                && digits.bytes().all(|b| b.is_ascii_hexdigit());
            hex.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
        };
        text.split_once('/')
            .and_then(|(high, low)| Some(Self(half(high)? << 32 | half(low)?)))
            .ok_or_else(|| {
                Error::corrupt("cannot read a WAL position: expected a position like 0/16B3748")
            })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn lsn_texts_have_the_documented_formats() {
        let lsn: Lsn = "0/16B3748".parse().unwrap();
        assert_eq!(lsn, Lsn(0x016B_3748));
        assert_eq!(lsn.to_string(), "0/16B3748");
        assert_eq!(lsn.position().to_string(), "@00000000/016B3748");
        assert_eq!(Lsn::of(&lsn.position().plus(7)).unwrap(), Some(lsn));
        assert_eq!(Lsn::of(&Position::Start).unwrap(), None);
        for wrong in [
            "",
            "/",
            "0",
            "0/",
            "/0",
            "+1/0",
            "1/123456789",
            "g/0",
            "0/0/0",
        ] {
            assert!(wrong.parse::<Lsn>().is_err(), "{wrong}");
        }
        for wrong in ["", "00000000-016B3748", "00000000/016b3748", "0/16B3748"] {
            assert!(Lsn::of(&Position::at(wrong)).is_err(), "{wrong}");
        }
    }

    proptest! {
            #[test]
            fn lsn_texts_are_lossless_and_positions_keep_their_order(a: u64, b: u64) {
                let a = Lsn(a);
    let b = Lsn(b);
                prop_assert_eq!(a.to_string().parse::<Lsn>().unwrap(), a);
                prop_assert_eq!(Lsn::of(&a.position()).unwrap(), Some(a));
                prop_assert_eq!(a.cmp(&b), a.position().cmp(&b.position()));
            }
        }
}
