//! The identity of a cluster, by which driftless knows whether both sides are the same one.

use driftless::config;
use driftless_core::yaml::Process;
use driftless_testkit::etcd::{Etcd, PASSWORD, Release, Setup};

#[tokio::test]
#[ignore = "make test-long"]
async fn a_user_without_access_to_the_keys_reads_the_identity() {
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(password.path(), PASSWORD).unwrap();
    for release in Release::tested() {
        let server = Etcd::start(&format!("identity-{release:?}"), release, &Setup::default());
        server.ask_for_users("reader", "/app/", false);
        let side = format!(
            "peers: [{:?}], username: reader, password_file: {:?}",
            server.url(),
            password.path()
        );
        let yaml = format!(
            "src: {{ type: etcd, {side}, prefix: /other/ }}\ndst: {{ type: sqlite, path: /x }}\n"
        );
        let config = config::parse("clone.yaml", &yaml, &Process).unwrap();
        let source = config.open_source(&config.pipelines[0]).unwrap();
        assert!(
            source
                .inspector
                .identity()
                .await
                .unwrap()
                .unwrap()
                .starts_with("etcd/")
        );
    }
}
