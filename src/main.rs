//! The `driftless` program: parses arguments, runs the command, returns the exit code.

use std::process::ExitCode;

/// The allocator of this program. Batches move between threads all the time, and under that load the system's allocator
/// lets the heap grow.
///
/// Its feature `no_thp` disables transparent huge pages for the process. The kernel zeroes each such page of 2 MiB and
/// keeps it resident, even if little of it is used. Without them `driftless run` needs a quarter less memory, and less
/// processor time, and the allocator returns pieces of 64 KiB, not only of 2 MiB.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    driftless::cli::main().into()
}
