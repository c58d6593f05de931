//! Runs one boto3 script against the simulator and against DynamoDB Local. Both must give the same results.

use std::process::Command;

use driftless_testkit::dynamodb::{DynamoService, python, simulator};
use serde_json::json;

fn runs_against(service: &DynamoService) {
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/dynamodb/simulator/exercise.py"
    );
    let done = Command::new(python())
        .arg(script)
        .arg(service.url())
        .output()
        .unwrap();
    let out = String::from_utf8_lossy(&done.stdout);
    let error = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{out}\n{error}");
    assert!(out.contains("all found as expected"), "{out}\n{error}");
}

#[test]
#[ignore = "make test-long"]
fn boto3_script_passes_in_the_simulator() {
    runs_against(&simulator(&json!({})));
}

mod local {
    #[test]
    #[ignore = "make test-long"]
    fn boto3_script_passes_in_dynamodb_local() {
        super::runs_against(&driftless_testkit::dynamodb::local());
    }
}
