//! Numbers as DynamoDB has them: up to 38 significant decimal digits, magnitudes from 1E-130 to 9.9…E+125.
//!
//! Invariant: a number has no leading or trailing zeros. So equal numbers have equal fields, and the fields can be
//! compared one by one. Nothing is ever rounded; a number that does not fit is refused.

use std::cmp::Ordering;
use std::fmt;

/// LIMIT: significant digits of a number, as documented.
const DIGITS: usize = 38;
/// LIMIT: the largest and the smallest power of ten in a number, as documented.
const LARGEST: i32 = 125;
const SMALLEST: i32 = -130;
/// LIMIT: bytes of a number's text. This suffices for 38 digits and all zeros of the largest and smallest numbers.
const TEXT: usize = 300;

/// A decimal number: `0.d1d2d3… × 10^exponent`. Zero has no digits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DecimalNumber {
    negative: bool,
    exponent: i32,
    digits: Vec<u8>,
}

/// Why a text is not a number, or a result cannot be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NumberError {
    /// The text is not written as a number.
    Text,
    /// The number has more than 38 significant digits.
    Precision,
    /// The number is too large.
    Overflow,
    /// The number is too close to zero.
    Underflow,
}

impl NumberError {
    /// Returns the service's message about this mistake in `text`.
    pub fn sentence(self, text: &str) -> String {
        match self {
            Self::Text => format!("The parameter cannot be converted to a numeric value: {text}"),
            Self::Precision => "Attempting to store more than 38 significant digits in a Number".to_owned(),
            Self::Overflow => {
                "Number overflow. Attempting to store a number with magnitude larger than supported range".to_owned()
            }
            Self::Underflow => {
                "Number underflow. Attempting to store a number with magnitude smaller than supported range".to_owned()
            }
        }
    }
}

impl DecimalNumber {
    /// Reads a number such as `-12.50` or `1e-7`.
    ///
    /// # Errors
    /// If `text` is not a number, or if DynamoDB cannot store it.
    pub fn parse(text: &str) -> Result<Self, NumberError> {
        if text.len() > TEXT {
            return Err(NumberError::Text);
        }
        let (negative, rest) = match text.as_bytes() {
            [b'-', ..] => (true, &text[1..]),
            [b'+', ..] => (false, &text[1..]),
            _ => (false, text),
        };
        let (mantissa, power) = match rest.find(['e', 'E']) {
            Some(at) => {
                let power = &rest[at + 1..];
                let plain = power.strip_prefix(['-', '+']).unwrap_or(power);
                if plain.is_empty() || !plain.bytes().all(|b| b.is_ascii_digit()) {
                    return Err(NumberError::Text);
                }
                // Clamp a power with too many digits. Its sign still decides between overflow and underflow.
                let far = if power.starts_with('-') {
                    -100_000
                } else {
                    100_000
                };
                (
                    &rest[..at],
                    power.parse::<i32>().unwrap_or(far).clamp(-100_000, 100_000),
                )
            }
            None => (rest, 0),
        };
        let (whole, part) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        if whole.len() + part.len() == 0
            || !whole
                .bytes()
                .chain(part.bytes())
                .all(|b| b.is_ascii_digit())
        {
            return Err(NumberError::Text);
        }
        let digits: Vec<u8> = whole
            .bytes()
            .chain(part.bytes())
            .map(|b| b - b'0')
            .collect();
        let exponent = i32::try_from(whole.len()).map_err(|_| NumberError::Text)? + power;
        Self::new(negative, digits, exponent)
    }

    /// Creates the number `0.digits × 10^exponent`.
    fn new(negative: bool, mut digits: Vec<u8>, mut exponent: i32) -> Result<Self, NumberError> {
        let leading = digits.iter().take_while(|d| **d == 0).count();
        digits.drain(..leading);
        exponent -= i32::try_from(leading).map_err(|_| NumberError::Text)?;
        while digits.last() == Some(&0) {
            digits.pop();
        }
        if digits.is_empty() {
            return Ok(Self {
                negative: false,
                exponent: 0,
                digits,
            });
        }
        if exponent - 1 > LARGEST {
            return Err(NumberError::Overflow);
        }
        if exponent - 1 < SMALLEST {
            return Err(NumberError::Underflow);
        }
        if digits.len() > DIGITS {
            return Err(NumberError::Precision);
        }
        Ok(Self {
            negative,
            exponent,
            digits,
        })
    }

    /// Returns the sum of two numbers.
    ///
    /// # Errors
    /// If DynamoDB cannot store the exact sum.
    pub fn plus(&self, other: &Self) -> Result<Self, NumberError> {
        let lowest = |n: &Self| {
            n.exponent - i32::try_from(n.digits.len()).expect("a number has at most 38 digits")
        };
        if self.digits.is_empty() {
            return Ok(other.clone());
        }
        if other.digits.is_empty() {
            return Ok(self.clone());
        }
        let low = lowest(self).min(lowest(other));
        let high = self.exponent.max(other.exponent) + 1;
        let a = self.aligned(low, high);
        let b = other.aligned(low, high);
        if self.negative == other.negative {
            return Self::new(self.negative, added(&a, &b), high);
        }
        match a.cmp(&b) {
            Ordering::Equal => Self::new(false, Vec::new(), 0),
            Ordering::Greater => Self::new(self.negative, subtracted(&a, &b), high),
            Ordering::Less => Self::new(other.negative, subtracted(&b, &a), high),
        }
    }

    /// Returns the number with the opposite sign.
    pub fn negated(&self) -> Self {
        Self {
            negative: !self.negative && !self.digits.is_empty(),
            ..self.clone()
        }
    }

    /// Returns the digits of the places from `10^(high-1)` down to `10^low`.
    fn aligned(&self, low: i32, high: i32) -> Vec<u8> {
        let before = usize::try_from(high - self.exponent).expect("high is above every digit");
        let width = usize::try_from(high - low).expect("high is above low");
        let mut places = vec![0; before];
        places.extend_from_slice(&self.digits);
        places.resize(width, 0);
        places
    }

    /// Returns the number's size in bytes: one for every two digits, one more, and one for a minus sign.
    pub fn size(&self) -> usize {
        self.digits.len().div_ceil(2) + 1 + usize::from(self.negative)
    }

    /// Returns the number as an integer; `None` if it is not a whole number, or if it does not fit.
    pub fn whole(&self) -> Option<i64> {
        self.to_string().parse().ok()
    }
}

fn added(a: &[u8], b: &[u8]) -> Vec<u8> {
    let mut sum = vec![0; a.len()];
    let mut carry = 0;
    for at in (0..a.len()).rev() {
        let digit = a[at] + b[at] + carry;
        sum[at] = digit % 10;
        carry = digit / 10;
    }
    sum
}

fn subtracted(a: &[u8], b: &[u8]) -> Vec<u8> {
    let mut rest = vec![0; a.len()];
    let mut borrow = 0;
    for at in (0..a.len()).rev() {
        let taken = b[at] + borrow;
        (rest[at], borrow) = if a[at] >= taken {
            (a[at] - taken, 0)
        } else {
            (a[at] + 10 - taken, 1)
        };
    }
    rest
}

impl Ord for DecimalNumber {
    fn cmp(&self, other: &Self) -> Ordering {
        let sign = |n: &Self| match n.negative {
            _ if n.digits.is_empty() => 0,
            true => -1,
            false => 1,
        };
        sign(self).cmp(&sign(other)).then_with(|| {
            let magnitude = self
                .exponent
                .cmp(&other.exponent)
                .then_with(|| self.digits.cmp(&other.digits));
            if self.negative {
                magnitude.reverse()
            } else {
                magnitude
            }
        })
    }
}

impl PartialOrd for DecimalNumber {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for DecimalNumber {
    /// Writes very large and very small numbers with a power of ten (`1.5E+60`), and all others with plain digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.digits.is_empty() {
            return f.write_str("0");
        }
        if self.negative {
            f.write_str("-")?;
        }
        let text: String = self.digits.iter().map(|d| char::from(b'0' + d)).collect();
        let count = i32::try_from(text.len()).expect("a number has at most 38 digits");
        match self.exponent {
            e if !(-20..=40).contains(&e) => {
                let (first, rest) = text.split_at(1);
                let point = if rest.is_empty() { "" } else { "." };
                write!(f, "{first}{point}{rest}E{:+}", e - 1)
            }
            e if e <= 0 => write!(f, "0.{}{text}", "0".repeat(e.unsigned_abs() as usize)),
            e if e >= count => write!(
                f,
                "{text}{}",
                "0".repeat((e - count).unsigned_abs() as usize)
            ),
            e => {
                let (whole, part) = text.split_at(e.unsigned_abs() as usize);
                write!(f, "{whole}.{part}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(text: &str) -> DecimalNumber {
        DecimalNumber::parse(text).unwrap()
    }

    #[test]
    fn equal_numbers_compare_equal_in_any_notation() {
        for same in [
            ["1.0", "1"],
            ["-0", "0"],
            ["00100", "1E+2"],
            [".5", "5e-1"],
            ["1.50E3", "1500"],
        ] {
            assert_eq!(n(same[0]), n(same[1]));
        }
        assert_eq!(n("00100.2500").to_string(), "100.25");
        assert_eq!(n("-1e-3").to_string(), "-0.001");
    }

    #[test]
    fn numbers_are_ordered_by_value() {
        let ordered = [
            "-9e125", "-10", "-9", "-0.5", "0", "1e-130", "0.09", "0.1", "9", "10", "10.5", "9e125",
        ];
        for pair in ordered.windows(2) {
            assert!(n(pair[0]) < n(pair[1]), "{pair:?}");
        }
    }

    #[test]
    fn numbers_have_at_most_38_digits() {
        let longest = "12345678901234567890123456789012345678";
        assert_eq!(n(longest).to_string(), longest);
        assert_eq!(
            DecimalNumber::parse("123456789012345678901234567890123456789"),
            Err(NumberError::Precision)
        );
        assert_eq!(
            n(&format!("0.{longest}")).to_string(),
            format!("0.{longest}")
        );
        assert_eq!(n(&format!("{longest}00")).digits.len(), 38);
    }

    #[test]
    fn number_range_is_as_documented() {
        assert!(DecimalNumber::parse("9.9999999999999999999999999999999999999E+125").is_ok());
        assert_eq!(DecimalNumber::parse("1E+126"), Err(NumberError::Overflow));
        assert!(DecimalNumber::parse("-1E-130").is_ok());
        assert_eq!(DecimalNumber::parse("1E-131"), Err(NumberError::Underflow));
        assert_eq!(
            DecimalNumber::parse("1E99999999999"),
            Err(NumberError::Overflow)
        );
    }

    #[test]
    fn invalid_numbers_are_refused() {
        for text in [
            "", "-", ".", "e5", "1e", "1e+", "1.2.3", "0x10", " 1", "NaN", "١",
        ] {
            assert_eq!(DecimalNumber::parse(text), Err(NumberError::Text), "{text}");
        }
    }

    #[test]
    fn sums_are_exact() {
        assert_eq!(n("0.1").plus(&n("0.2")).unwrap(), n("0.3"));
        assert_eq!(n("5").plus(&n("-7.25")).unwrap(), n("-2.25"));
        assert_eq!(n("999").plus(&n("1")).unwrap(), n("1000"));
        assert_eq!(n("3").plus(&n("3").negated()).unwrap(), n("0"));
        assert_eq!(n("1E+100").plus(&n("1")), Err(NumberError::Precision));
        assert_eq!(n("9E+125").plus(&n("1E+125")), Err(NumberError::Overflow));
    }
}
