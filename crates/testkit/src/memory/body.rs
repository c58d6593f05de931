//! Encodes and decodes the bodies of the reference backend. A body is a version and two fields. A patch may omit a
//! field, which then stays unchanged.
//!
//! Layout: the version (u64, big-endian), then the fields. A field is either `u` (unchanged), or `v` followed by the
//! value's length (u32, big-endian) and the value.
//!
//! The version is the number of the write that made the body, and is unique in a `MemoryDatabase`. So a test can tell which
//! write made a body. Bodies have no time and do not expire.

use driftless_core::error::{Error, Result};

/// A decoded body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryRowBody<'a> {
    /// The number of the write that made the body. Each write to a source has a higher number than the one before.
    pub version: u64,
    /// The two fields. `None` if a patch leaves the field unchanged.
    pub fields: [Option<&'a [u8]>; 2],
}

impl<'a> MemoryRowBody<'a> {
    /// Decodes a body.
    ///
    /// # Errors
    /// Corrupt, if `bytes` are not a body.
    pub fn read(bytes: &'a [u8]) -> Result<Self> {
        let (version, rest) = bytes.split_first_chunk::<8>().ok_or_else(broken)?;
        let (first, rest) = field(rest)?;
        let (second, rest) = field(rest)?;
        if !rest.is_empty() {
            return Err(broken());
        }
        Ok(Self {
            version: u64::from_be_bytes(*version),
            fields: [first, second],
        })
    }

    /// Appends the encoded body to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.version.to_be_bytes());
        for field in self.fields {
            let Some(value) = field else {
                out.push(b'u');
                continue;
            };
            out.push(b'v');
            out.extend_from_slice(
                &u32::try_from(value.len())
                    .expect("a field stays under 4 GiB")
                    .to_be_bytes(),
            );
            out.extend_from_slice(value);
        }
    }

    /// Returns the encoded body.
    pub fn bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out);
        out
    }

    /// Returns this body with its omitted fields taken from `older`, the previous body of the row.
    #[must_use]
    pub fn filled(self, older: Self) -> Self {
        let [first, second] = self.fields;
        Self {
            version: self.version,
            fields: [first.or(older.fields[0]), second.or(older.fields[1])],
        }
    }

    /// Returns whether the body has both fields.
    pub fn is_whole(&self) -> bool {
        self.fields.iter().all(Option::is_some)
    }
}

fn field(bytes: &[u8]) -> Result<(Option<&[u8]>, &[u8])> {
    match bytes.split_first() {
        Some((b'u', rest)) => Ok((None, rest)),
        Some((b'v', rest)) => {
            let (length, rest) = rest.split_first_chunk::<4>().ok_or_else(broken)?;
            let (value, rest) = rest
                .split_at_checked(u32::from_be_bytes(*length) as usize)
                .ok_or_else(broken)?;
            Ok((Some(value), rest))
        }
        _ => Err(broken()),
    }
}

fn broken() -> Error {
    Error::corrupt("cannot read a body of the memory backend: expected a version and two fields")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn body_survives_a_round_trip(version: u64, first: Option<Vec<u8>>, second: Option<Vec<u8>>) {
            let body = MemoryRowBody { version, fields: [first.as_deref(), second.as_deref()] };
            let bytes = body.bytes();
            prop_assert_eq!(MemoryRowBody::read(&bytes).unwrap(), body);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            if let Ok(body) = MemoryRowBody::read(&bytes) {
                prop_assert_eq!(body.bytes(), bytes);
            }
        }
    }
}
