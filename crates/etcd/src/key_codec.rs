//! Converts between the keys and values stored in etcd and the common form that the rest of driftless uses.
//!
//! *Teleport*: the stored key is the configured prefix followed by the key. With the prefix `/teleport/`, stored keys
//! look like `/teleport//nodes/…` or `/teleport/.flags/…`. After the prefix, Teleport's keys begin with `/` or `.`. Any
//! other key belongs to another program: for example, `/teleport2/…` is not Teleport's, although it matches the prefix
//! `/teleport`. The stored value is base64: standard alphabet, with padding. Neither Teleport nor driftless can read a
//! value that is empty or not base64.
//!
//! *Raw*: the stored key is the prefix followed by the key; a destination may have another prefix. Values are stored
//! as they are.
//!
//! Keys under [`OURS`] are our own records in a destination and belong to no layout. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_core::model::DataLayout;

/// The key prefix under which driftless keeps its own records in a destination.
pub(crate) const OURS: &[u8] = b"/driftless/";

/// The range end that etcd treats as unbounded.
const NO_END: &[u8] = b"\0";

/// Converts keys to stored keys and back, for one layout and one prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EtcdKeyCodec {
    layout: DataLayout,
    prefix: Vec<u8>,
}

impl EtcdKeyCodec {
    /// Creates the conversion for a layout under a prefix.
    pub(crate) fn new(layout: DataLayout, prefix: &[u8]) -> Self {
        Self {
            layout,
            prefix: prefix.to_vec(),
        }
    }

    /// Returns the layout.
    pub(crate) fn layout(&self) -> DataLayout {
        self.layout
    }

    /// Returns where a range of stored keys begins. `from`: the first key of the range; empty if the range begins with
    /// the layout's first key.
    pub(crate) fn first(&self, from: &[u8]) -> Vec<u8> {
        // `.` is the smaller of the two bytes with which Teleport's keys begin.
        let from = if from.is_empty() && self.layout == DataLayout::Cluster {
            b"."
        } else {
            from
        };
        let stored = [&self.prefix, from].concat();
        if stored.is_empty() {
            NO_END.to_vec()
        } else {
            stored
        }
    }

    /// Returns where a range of stored keys ends (exclusive). `to`: the first key after the range; empty if the range
    /// includes the layout's last key.
    pub(crate) fn end(&self, to: &[u8]) -> Vec<u8> {
        match (to.is_empty(), self.layout) {
            (false, _) => [&self.prefix, to].concat(),
            // Teleport's keys begin with `.` or `/`. The next byte after these two is `0`.
            (true, DataLayout::Cluster) => [&self.prefix[..], b"0"].concat(),
            (true, DataLayout::Raw) => after_all(&self.prefix),
        }
    }

    /// Returns the smallest stored key that sorts after `key`.
    pub(crate) fn next(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key, b"\0"].concat()
    }

    /// Returns the form in which `key` is stored.
    pub(crate) fn stored(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key].concat()
    }

    /// Returns the key without the prefix. `None` if `stored` is not of this layout, or is one of our records.
    pub(crate) fn key<'a>(&self, stored: &'a [u8]) -> Option<&'a [u8]> {
        if stored.starts_with(OURS) {
            return None;
        }
        let key = stored.strip_prefix(&self.prefix[..])?;
        match self.layout {
            DataLayout::Raw => Some(key),
            DataLayout::Cluster => matches!(key.first(), Some(b'/' | b'.')).then_some(key),
        }
    }

    /// Appends the decoded form of a stored value to `out`. If it cannot be decoded, returns false and appends nothing.
    pub(crate) fn value(&self, stored: &[u8], out: &mut Vec<u8>) -> bool {
        match self.layout {
            DataLayout::Raw => {
                out.extend_from_slice(stored);
                true
            }
            DataLayout::Cluster => {
                let before = out.len();
                let read = !stored.is_empty() && STANDARD.decode_vec(stored, out).is_ok();
                if !read {
                    out.truncate(before);
                }
                read
            }
        }
    }

    /// Encodes a value for storage. Returns `None` for an empty value in Teleport's layout, because Teleport could not
    /// read it.
    pub(crate) fn stored_value(&self, value: &[u8]) -> Option<Vec<u8>> {
        match self.layout {
            DataLayout::Raw => Some(value.to_vec()),
            DataLayout::Cluster if value.is_empty() => None,
            DataLayout::Cluster => Some(STANDARD.encode(value).into_bytes()),
        }
    }
}

/// Returns the end (exclusive) of the range of keys that begin with `prefix`: `abc` gives `abd`, `a\xff` gives `b`.
pub(crate) fn after_all(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|&byte| byte < 0xff) {
        None => NO_END.to_vec(),
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
    }
}

/// Returns whether two results of [`span`] have a key in common.
pub(crate) fn overlap(one: &(Vec<u8>, Vec<u8>), other: &(Vec<u8>, Vec<u8>)) -> bool {
    let before = |end: &[u8], first: &[u8]| end != b"\0" && end <= first;
    !before(&one.1, &other.0) && !before(&other.1, &one.0)
}

/// Returns the first stored key of a prefix, and the end (exclusive) of its keys.
pub(crate) fn span(layout: DataLayout, prefix: &str) -> (Vec<u8>, Vec<u8>) {
    let keys = EtcdKeyCodec::new(layout, prefix.as_bytes());
    (keys.first(b""), keys.end(b""))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn teleport(prefix: &str) -> EtcdKeyCodec {
        EtcdKeyCodec::new(DataLayout::Cluster, prefix.as_bytes())
    }

    fn text(value: &[u8]) -> String {
        String::from_utf8(value.to_vec()).unwrap()
    }

    #[test]
    fn keys_and_values_are_stored_as_teleport_stores_them() {
        let keys = teleport("/teleport/");
        for (key, stored, value, base64) in [
            (
                "/authorities/host/example.com",
                "/teleport//authorities/host/example.com",
                &br#"{"kind":"cert_authority"}"#[..],
                "eyJraW5kIjoiY2VydF9hdXRob3JpdHkifQ==",
            ),
            (
                "/nodes/default/4f1c0f5e-8d3c-4f0a-9b0e-2a6c7f1d9e55",
                "/teleport//nodes/default/4f1c0f5e-8d3c-4f0a-9b0e-2a6c7f1d9e55",
                br#"{"kind":"node"}"#,
                "eyJraW5kIjoibm9kZSJ9",
            ),
            (
                "/web/users/alice/pwd",
                "/teleport//web/users/alice/pwd",
                b"$2a$10$abcdefghijklmnopqrstuv",
                "JDJhJDEwJGFiY2RlZmdoaWprbG1ub3BxcnN0dXY=",
            ),
            (
                "/semaphores/connection/alice/lock1",
                "/teleport//semaphores/connection/alice/lock1",
                b"\x00\xff\x10",
                "AP8Q",
            ),
            (
                ".locks/athena_lock",
                "/teleport/.locks/athena_lock",
                b"hello",
                "aGVsbG8=",
            ),
            ("/a?>b/ÿ~", "/teleport//a?>b/ÿ~", b"{}", "e30="),
        ] {
            assert_eq!(text(&keys.stored(key.as_bytes())), stored);
            assert_eq!(keys.key(stored.as_bytes()), Some(key.as_bytes()));
            assert_eq!(text(&keys.stored_value(value).unwrap()), base64);
            let mut out = b"before".to_vec();
            assert!(keys.value(base64.as_bytes(), &mut out));
            assert_eq!(out, [b"before", value].concat());
        }
    }

    #[test]
    fn similar_prefixes_and_own_records_are_ignored() {
        for (prefix, foreign) in [
            (
                "/teleport",
                &["/teleport2/x", "/teleport", "/teleporT/x", "/tele"][..],
            ),
            ("/teleport/", &["/teleport/x", "/teleport2/x", "/teleport/"]),
            ("/", &["/driftless/s/lane/0", "/x"]),
        ] {
            for stored in foreign {
                assert_eq!(
                    teleport(prefix).key(stored.as_bytes()),
                    None,
                    "{stored} under {prefix}"
                );
            }
        }
        assert_eq!(teleport("/teleport").key(b"/teleport/x"), Some(&b"/x"[..]));
        assert_eq!(
            teleport("/teleport").key(b"/teleport.flags/x"),
            Some(&b".flags/x"[..])
        );
        let all = EtcdKeyCodec::new(DataLayout::Raw, b"");
        assert_eq!(all.key(b"/driftless/s"), None);
        assert_eq!(all.key(b"/driftless"), Some(&b"/driftless"[..]));
        let near = EtcdKeyCodec::new(DataLayout::Raw, b"/drift");
        assert_eq!(
            (near.key(b"/driftless/s"), near.key(b"/driftwood")),
            (None, Some(&b"wood"[..]))
        );
    }

    #[test]
    fn only_teleport_layout_refuses_invalid_base64() {
        for broken in [&b""[..], b"e30", b"e30=\n", b"e3-=", b"{}", b"\xff"] {
            let mut out = b"before".to_vec();
            assert!(!teleport("/t/").value(broken, &mut out), "{broken:?}");
            assert_eq!(out, b"before");
            assert!(EtcdKeyCodec::new(DataLayout::Raw, b"/t/").value(broken, &mut out));
            assert_eq!(out, [b"before", broken].concat());
        }
        assert_eq!(teleport("/t/").stored_value(b""), None);
        assert_eq!(
            EtcdKeyCodec::new(DataLayout::Raw, b"").stored_value(b""),
            Some(vec![])
        );
    }

    #[test]
    fn ranges_end_where_the_layout_ends() {
        let keys = teleport("/teleport/");
        assert_eq!(
            (text(&keys.first(b"")), text(&keys.end(b""))),
            ("/teleport/.".into(), "/teleport/0".into())
        );
        assert_eq!(text(&keys.first(b"/nodes/")), "/teleport//nodes/");
        assert_eq!(text(&keys.end(b"/nodes0")), "/teleport//nodes0");
        assert_eq!(keys.next(b"/apps/foo"), b"/teleport//apps/foo\0");
        let raw = |prefix: &[u8]| EtcdKeyCodec::new(DataLayout::Raw, prefix);
        assert_eq!(
            (raw(b"").first(b""), raw(b"").end(b"")),
            (b"\0".to_vec(), b"\0".to_vec())
        );
        assert_eq!(
            (raw(b"/a\xff").first(b""), raw(b"/a\xff").end(b"")),
            (b"/a\xff".to_vec(), b"/b".to_vec())
        );
        assert_eq!(raw(b"\xff\xff").end(b""), b"\0");
        assert_eq!(raw(b"/a/").end(b""), b"/a0");
    }

    #[test]
    fn next_page_skips_no_key_with_the_same_prefix() {
        let order = [
            "/apps/foo",
            "/apps/foo-bar",
            "/apps/foo/bar",
            "/apps/foo0",
            "/apps/fop",
        ];
        let keys = teleport("/t/");
        for (at, key) in order.iter().enumerate() {
            let next = keys.next(key.as_bytes());
            for (other, key) in order.iter().enumerate() {
                assert_eq!(keys.stored(key.as_bytes()) >= next, other > at);
            }
        }
    }

    proptest! {
        #[test]
        fn raw_keys_and_values_survive_a_round_trip(prefix in proptest::collection::vec(any::<u8>(), 0..6),
            key in proptest::collection::vec(any::<u8>(), 0..20), value in proptest::collection::vec(any::<u8>(), 0..20))
        {
            let keys = EtcdKeyCodec::new(DataLayout::Raw, &prefix);
            let stored = keys.stored(&key);
            prop_assume!(!stored.starts_with(OURS) && !stored.is_empty());
            prop_assert_eq!(keys.key(&stored), Some(&key[..]));
            prop_assert!(stored >= keys.first(b"") || keys.first(b"") == b"\0");
            prop_assert!(stored < keys.end(b"") || keys.end(b"") == b"\0");
            let mut out = vec![];
            prop_assert!(keys.value(&keys.stored_value(&value).unwrap(), &mut out));
            prop_assert_eq!(out, value);
        }

        #[test]
        fn values_survive_base64_encoding(value in proptest::collection::vec(any::<u8>(), 1..50)) {
            let keys = teleport("/t/");
            let mut out = vec![];
            prop_assert!(keys.value(&keys.stored_value(&value).unwrap(), &mut out));
            prop_assert_eq!(out, value);
        }
    }
}
