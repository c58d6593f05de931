//! Replays the inputs in `fuzz/corpus`, so that the gate keeps what `make fuzz` has found.

use std::panic::catch_unwind;
use std::path::Path;

use driftless_core::error::Result;

/// Gives each input of the fuzz `target` to its `harness`. None may cause a panic.
///
/// An input whose name begins with `valid` must be accepted, and there must be one. That shows that the harness still
/// gets past the checksums and the formats of today.
pub fn replay(target: &str, valid: &str, harness: fn(&[u8]) -> Result<()>) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus");
    let files = std::fs::read_dir(corpus.join(target))
        .unwrap_or_else(|error| panic!("cannot read fuzz/corpus/{target}: {error}"));

    let mut accepted = 0;
    let mut failures = Vec::new();
    for file in files {
        let file = file.unwrap();
        let name = file.file_name().into_string().unwrap();
        let input = std::fs::read(file.path()).unwrap();

        match catch_unwind(|| harness(&input)) {
            Err(_) => failures.push(format!("{name} causes a panic")),
            Ok(_) if !name.starts_with(valid) => {}
            Ok(Err(error)) => failures.push(format!("{name} is refused: {error}")),
            Ok(Ok(())) => accepted += 1,
        }
    }

    assert!(
        failures.is_empty(),
        "in fuzz/corpus/{target}:\n{}",
        failures.join("\n")
    );
    assert!(
        accepted > 0,
        "fuzz/corpus/{target} has no input named {valid}*"
    );
}
