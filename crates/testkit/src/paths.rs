//! Where the tests find what was built for them.

use std::path::PathBuf;

/// Cargo's target folder. `make servers` puts the servers into its `fixtures`.
pub fn target() -> PathBuf {
    // A test runs as `<target>/<profile>/deps/<name>`.
    std::env::current_exe()
        .unwrap()
        .ancestors()
        .nth(3)
        .unwrap()
        .to_owned()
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
