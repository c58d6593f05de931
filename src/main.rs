//! The `driftless` program: parses arguments, runs the command, returns the exit code.

use std::process::ExitCode;

/// The allocator of this program. Batches move between threads all the time, and under that load the system's allocator
/// lets the heap grow.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    disable_huge_pages();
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
