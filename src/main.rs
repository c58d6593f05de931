//! The `driftless` program: parses arguments, runs the command, returns the exit code.

use std::ffi::c_long;
use std::process::ExitCode;

/// The allocator of this program. Batches move between threads all the time, and under that load the system's allocator
/// lets the heap grow. `.cargo/config.toml` builds it without large pages.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The option `mi_option_purge_delay` of `mimalloc.h`. Its number has been the same since version 1.8.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// Value for [`PURGE_DELAY`], in milliseconds. The allocator waits this long before it returns free memory
/// to the system. With the default of 1000, resident memory fluctuates by about half. With less than 50, the allocator
/// returns memory that it soon needs again, and the system must clear that memory each time.
const PURGE_DELAY_MS: c_long = 50;

fn main() -> ExitCode {
    disable_huge_pages();
    shorten_purge_delay();
    driftless::cli::main().into()
}

/// Disables transparent huge pages. The kernel zeroes each such page of 2 MiB and keeps it resident, even if little of
/// it is used. Without huge pages `driftless run` needs a quarter less memory, and less processor time. A kernel that
/// lacks the feature refuses the call, which is harmless.
fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        rustix::thread::disable_transparent_huge_pages(true).unwrap_or(());
    }
}

/// Makes the allocator return free memory soon, unless the user has set the allocator's own environment variable.
#[allow(unsafe_code)] // A function of the allocator's interface that has no safe wrapper.
fn shorten_purge_delay() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        // SAFETY: the call only stores a number, and `main` makes it before it starts other threads.
        unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, PURGE_DELAY_MS) };
    }
}
