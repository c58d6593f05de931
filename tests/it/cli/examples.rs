//! The configurations in `examples/config`.

use std::path::Path;

use driftless_core::yaml::ExpansionEnvironment;

/// The files that the examples ask their user to create.
struct ExampleKeyFiles;

impl ExpansionEnvironment for ExampleKeyFiles {
    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn file(&self, path: &Path) -> Result<String, String> {
        match path.to_str().unwrap() {
            "/etc/driftless/journal.key" => Ok("0123456789abcdef".repeat(4)),
            "/etc/driftless/backup.recipient" => {
                Ok("age1yd23uc8m6me4rmlaklk9k0lxjklh0n8ac6qp904qqskrwqn9cv6qm3qq9p".into())
            }
            _ => Err("there is no such file".into()),
        }
    }
}

#[test]
fn each_example_is_valid_and_listed() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/config")).unwrap()
    {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        driftless::config::parse(
            name,
            &std::fs::read_to_string(&path).unwrap(),
            &ExampleKeyFiles,
        )
        .unwrap();
        assert!(
            include_str!("../../../examples/README.md").contains(&format!("(config/{name})")),
            "{name} is not listed"
        );
    }
}
