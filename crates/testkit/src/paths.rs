//! Where the tests find what was built for them.

use std::path::{Path, PathBuf};

/// Cargo's target folder. `make servers` puts the servers into its `fixtures`.
pub fn target() -> PathBuf {
    // The rule of the scripts, which run in the workspace's root.
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    let folder = std::env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into());
    root.unwrap().join(folder)
}

/// A folder for the data and logs of servers.
pub fn scratch() -> PathBuf {
    let folder = target().join("tmp");
    std::fs::create_dir_all(&folder).unwrap();
    folder
}

/// The program `driftless`. A benchmark names a release build.
pub fn program() -> String {
    std::env::var(crate::bench::PROGRAM)
        .or_else(|_| std::env::var("CARGO_BIN_EXE_driftless"))
        .expect("cargo names the program to the tests of the package `driftless`")
}
