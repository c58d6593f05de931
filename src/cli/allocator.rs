//! Tells mimalloc, the program's allocator, when to return free memory to the system.
//!
//! Call these functions while the process has no other thread that allocates.

use std::ffi::c_long;

/// The option `purge_delay`, in milliseconds. The allocator waits this long before it returns free memory
/// to the system. With the default of 1000, resident memory fluctuates by about half. With less than 50, the allocator
/// returns memory that it soon needs again, and the system must clear that memory each time.
const PURGE_DELAY_MS: c_long = 50;

/// LIMIT: bytes of `memory` below which free memory is returned at once, at a quarter more processor time. With any
/// delay, a busy process holds up to 35 MiB that it does not use, and so small a limit has no room for that (P7).
const TIGHT_MEMORY: u64 = 128 << 20;

/// Makes the allocator return free memory soon.
pub(super) fn shorten_purge_delay() {
    set_purge_delay(PURGE_DELAY_MS);
}

/// Makes it do so at once, if the process must keep to few bytes of `memory`.
pub(super) fn fit_to(memory: u64) {
    if memory < TIGHT_MEMORY {
        set_purge_delay(0);
    }
}

/// Does nothing if the user has set the allocator's own environment variable.
fn set_purge_delay(milliseconds: c_long) {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, milliseconds);
    }
}
