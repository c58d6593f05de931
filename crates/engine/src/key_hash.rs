//! The hash of a key, on which the assignment to lanes and the stored digest of a `clone` depend. It must never change.

use twox_hash::XxHash64;

/// Returns XXH64 of `key`, seeded with XXH64 of `table`. The algorithm is the same on every platform:
/// <https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md>.
pub(crate) fn key_hash(table: &str, key: &[u8]) -> u64 {
    XxHash64::oneshot(XxHash64::oneshot(0, table.as_bytes()), key)
}
