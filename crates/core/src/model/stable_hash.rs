//! A stable hash. It decides which slice of a topic holds a key, and which record of a sink holds a partition.

/// Returns the bucket, out of `count`, that holds `bytes`. `count` is at least 1.
///
/// The hash is FNV-1a with 64 bits. It must never change, because the data in topics and destinations depends on it.
pub fn bucket<'b>(bytes: impl IntoIterator<Item = &'b u8>, count: usize) -> usize {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    let hash = bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, step);
    // The low bits of the hash depend only on the low bits of the bytes. So mix in the high bits.
    ((hash ^ (hash >> 32)) % count as u64) as usize
}
