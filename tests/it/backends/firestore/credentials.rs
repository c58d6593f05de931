//! Firestore through the real program.

use driftless_testkit::program::TestSite;

#[test]
fn unusable_credentials_are_named_and_not_quoted() {
    let site = TestSite::new("firestore-credentials", "");
    let file = site.folder().join("key.json");
    let dst = site.folder().join("dst");
    std::fs::write(
        &file,
        r#"{"type": "service_account", "private_key": ["planted-key"]}"#,
    )
    .unwrap();
    site.configure(&format!(
        "src: {{type: firestore, project_id: p, collection_name: c, credentials_path: {file:?}}}\n\
         dst: {{type: sqlite, path: {dst:?}}}\n"
    ));
    let done = site.run("clone", &[]);
    assert!(
        done.code == Some(2)
            && done.stderr.contains("key.json")
            && !done.stderr.contains("planted"),
        "{}",
        done.stderr
    );
}
