//! Encodes and decodes the body of an etcd row: its value, when it expires, and its revision.
//!
//! ```text
//! u8 version = 1
//! i64 LE expiry: microseconds since the Unix epoch; the largest number means never
//! i64 LE revision: the key's mod revision when the row was read; 0 if it came from another backend
//! u32 LE granted: the seconds that each keep-alive grants to its lease; 0 if unknown
//! the rest is the value; if Teleport stored it as base64, it is decoded here
//! ```
//!
//! A body always holds the whole row, even after a lease renewal, which changes only the expiry time. The destination
//! needs the value too, because its copy of the row may already have expired (decision 0015).
//!
//! A key expires with its lease, and etcd tells only the whole seconds that a lease has left. So an expiry time here is
//! up to three seconds late, never early. Two expiry times count as equal if they differ by at most `SLACK`.
//!
//! etcd does not let a client choose a revision. If the destination's backend can store revisions, it gets etcd's
//! revision as decimal text, as Teleport shows it. A comparison of two etcd clusters ignores revisions. Pure.

use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, UnixMicros};

const VERSION: u8 = 1;
/// How many bytes of an encoded body come before the value.
const HEAD: usize = 21;
/// The encoded expiry time of a row that never expires.
const NEVER: UnixMicros = UnixMicros::MAX;

/// Two expiry times count as equal if they differ by at most this many nanoseconds. An expiry time read from etcd may
/// be three seconds late. In a destination, keys share leases, so a key may expire another six seconds late.
pub(crate) const SLACK: i128 = 15_000_000_000;

/// A row of etcd without its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdRowBody<'a> {
    /// When the row expires; `None` if it never does.
    pub expires: Option<UnixMicros>,
    /// The key's mod revision; 0 if unknown.
    pub revision: i64,
    /// The seconds that each keep-alive grants to the row's lease; 0 if unknown.
    pub granted: u32,
    /// The row's value.
    pub value: &'a [u8],
}

impl<'a> EtcdRowBody<'a> {
    /// Appends the encoded body to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        begin(self.expires, self.revision, self.granted, out);
        out.extend_from_slice(self.value);
    }

    /// Decodes a body.
    pub fn decode(bytes: &'a [u8]) -> Result<Self> {
        let (version, rest) = bytes.split_first().ok_or_else(broken)?;
        if *version != VERSION {
            let what = format!(
                "cannot decode an etcd row: this version of driftless does not know format {version}"
            );
            return Err(Error::corrupt(what));
        }
        let (expires, rest) = rest.split_first_chunk().ok_or_else(broken)?;
        let (revision, rest) = rest.split_first_chunk().ok_or_else(broken)?;
        let (granted, value) = rest.split_first_chunk().ok_or_else(broken)?;
        let expires = UnixMicros::from_le_bytes(*expires);
        let expires = (expires != NEVER).then_some(expires);
        let revision = i64::from_le_bytes(*revision);
        let granted = u32::from_le_bytes(*granted);
        Ok(Self {
            expires,
            revision,
            granted,
            value,
        })
    }

    /// Returns whether the row has expired at `now`.
    pub fn expired(&self, now: UnixMicros) -> bool {
        self.expires.is_some_and(|at| at <= now)
    }
}

/// Appends the encoded body without its value to `out`. The caller then appends the value.
pub fn begin(expires: Option<UnixMicros>, revision: i64, granted: u32, out: &mut Vec<u8>) {
    out.reserve(HEAD);
    out.push(VERSION);
    out.extend_from_slice(&expires.unwrap_or(NEVER).to_le_bytes());
    out.extend_from_slice(&revision.to_le_bytes());
    out.extend_from_slice(&granted.to_le_bytes());
}

/// Converts a body to the form that other backends understand.
pub fn to_item(body: &[u8]) -> Result<BackendItem> {
    let body = EtcdRowBody::decode(body)?;
    let revision = if body.revision > 0 {
        body.revision.to_string().into_bytes()
    } else {
        Vec::new()
    };
    Ok(BackendItem {
        value: body.value.to_vec(),
        expires: body.expires.map(|at| i128::from(at) * 1_000),
        revision,
    })
}

/// Appends the etcd body of an item from another backend to `out`. Rounds its expiry up to a microsecond and drops its
/// revision.
pub fn from_item(item: &BackendItem, out: &mut Vec<u8>) {
    let micros = |nanos: i128| {
        // If the time is too late to encode, store the latest time that can be encoded.
        UnixMicros::try_from((nanos + 999).div_euclid(1_000)).unwrap_or(if nanos < 0 {
            0
        } else {
            NEVER - 1
        })
    };
    EtcdRowBody {
        expires: item.expires.map(micros),
        revision: 0,
        granted: 0,
        value: &item.value,
    }
    .encode(out);
}

/// Returns whether a source row and a destination row have the same value, and the same expiry time within etcd's
/// precision.
pub fn same(source: &[u8], sink: &[u8]) -> Result<bool> {
    let source = EtcdRowBody::decode(source)?;
    let sink = EtcdRowBody::decode(sink)?;
    let nanos = |at: Option<UnixMicros>| at.map(|at| i128::from(at) * 1_000);
    Ok(source.value == sink.value
        && near(
            nanos(source.expires),
            nanos(sink.expires),
            renewal_slack(source.granted),
        ))
}

/// Returns whether two expiry times, in nanoseconds, are equal within `SLACK`. `sink` may also be earlier than
/// `source` by another `max_lag`. `None` means "never expires", and equals only `None`.
pub fn near(source: Option<i128>, sink: Option<i128>, max_lag: i128) -> bool {
    match (source, sink) {
        (None, None) => true,
        (Some(source), Some(sink)) => (-SLACK..=SLACK + max_lag).contains(&(source - sink)),
        _ => false,
    }
}

/// Returns how many nanoseconds a destination's expiry time may lag behind the source's: two thirds of the lease's TTL.
/// `granted` is that TTL, in seconds. etcd sends no event when a client renews a lease, so driftless polls the lease.
/// Each poll happens while at least a third of the TTL is left.
pub(crate) fn renewal_slack(granted: u32) -> i128 {
    i128::from(granted) * 1_000_000_000 * 2 / 3
}

/// Appends `body` to `out`, with `value` in place of its own value.
pub(crate) fn with_value(body: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<()> {
    EtcdRowBody {
        value,
        ..EtcdRowBody::decode(body)?
    }
    .encode(out);
    Ok(())
}

fn broken() -> Error {
    Error::corrupt(
        "cannot decode an etcd row: its data is cut short, or driftless did not write it",
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(expires: Option<UnixMicros>, revision: i64, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        EtcdRowBody {
            expires,
            revision,
            granted: 600,
            value,
        }
        .encode(&mut out);
        out
    }

    #[test]
    fn encoding_is_stable() {
        let never = encoded(None, 4711, b"v");
        assert_eq!(
            never,
            [
                1, 255, 255, 255, 255, 255, 255, 255, 127, 103, 18, 0, 0, 0, 0, 0, 0, 88, 2, 0, 0,
                b'v'
            ]
        );
        assert_eq!(
            encoded(Some(1), 0, b"")[..10],
            [1, 1, 0, 0, 0, 0, 0, 0, 0, 0]
        );
        assert!(
            EtcdRowBody::decode(&[9; 20])
                .unwrap_err()
                .to_string()
                .contains("format 9")
        );
        for cut in 0..HEAD {
            assert!(EtcdRowBody::decode(&never[..cut]).is_err());
        }
    }

    #[test]
    fn revision_is_shown_but_not_compared() {
        assert_eq!(
            to_item(&encoded(None, 4711, b"v")).unwrap().revision,
            b"4711"
        );
        assert_eq!(to_item(&encoded(None, 0, b"v")).unwrap().revision, b"");
        assert!(same(&encoded(None, 1, b"v"), &encoded(None, 2, b"v")).unwrap());
        assert!(!same(&encoded(None, 1, b"v"), &encoded(None, 1, b"w")).unwrap());
    }

    #[test]
    fn expiries_are_compared_with_lease_tolerance() {
        const E: UnixMicros = 1_775_045_430_000_000;
        let at = |expires| encoded(expires, 1, b"v");
        // A renewal that driftless has not seen can extend a lease of ten minutes by two thirds of its time.
        for (other, equal) in [
            (Some(E), true),
            (Some(E + 15_000_000), true),
            (Some(E + 15_000_001), false),
            (Some(E - 415_000_000), true),
            (Some(E - 415_000_001), false),
            (None, false),
        ] {
            assert_eq!(same(&at(Some(E)), &at(other)).unwrap(), equal, "{other:?}");
        }
        assert!(same(&at(None), &at(None)).unwrap());
        let body = at(Some(E));
        let body = EtcdRowBody::decode(&body).unwrap();
        assert!(!body.expired(E - 1) && body.expired(E));
        assert!(
            !EtcdRowBody::decode(&at(None))
                .unwrap()
                .expired(UnixMicros::MAX)
        );
    }

    #[test]
    fn expiry_is_rounded_up_but_never_dropped() {
        let carried = |expires| {
            let mut out = Vec::new();
            from_item(
                &BackendItem {
                    value: b"v".to_vec(),
                    expires: Some(expires),
                    revision: b"r".to_vec(),
                },
                &mut out,
            );
            let body = EtcdRowBody::decode(&out).unwrap();
            assert_eq!(body.revision, 0);
            body.expires.unwrap()
        };
        for (nanos, micros) in [
            (1_000, 1),
            (1_001, 2),
            (0, 0),
            (-1, 0),
            (i128::MAX / 2, NEVER - 1),
            (i128::MIN / 2, 0),
        ] {
            assert_eq!(carried(nanos), micros);
        }
    }

    #[test]
    fn new_value_keeps_expiry_and_revision() {
        let mut out = Vec::new();
        with_value(&encoded(Some(7), 3, b"old"), b"new", &mut out).unwrap();
        assert_eq!(out, encoded(Some(7), 3, b"new"));
    }

    proptest! {
        #[test]
        fn bodies_survive_a_round_trip(expires in proptest::option::of(0..NEVER), revision in any::<i64>(),
            value in proptest::collection::vec(any::<u8>(), 0..40))
        {
            let bytes = encoded(expires, revision, &value);
            prop_assert_eq!(EtcdRowBody::decode(&bytes).unwrap(), EtcdRowBody { expires, revision, granted: 600, value: &value });
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            drop(to_item(&bytes));
        }
    }
}
