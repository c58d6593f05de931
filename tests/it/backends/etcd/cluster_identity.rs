//! The identity of a cluster, by which driftless knows whether both sides are the same one.

use driftless::config;
use driftless_core::yaml::ProcessEnvironment;
use driftless_testkit::etcd::{EtcdRelease, EtcdServer, EtcdSetup, PASSWORD};

#[tokio::test]
#[ignore = "make test-long"]
async fn a_user_without_access_to_the_keys_reads_the_identity() {
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(password.path(), PASSWORD).unwrap();
    for release in EtcdRelease::tested() {
        let server = EtcdServer::start(
            &format!("identity-{release:?}"),
            release,
            &EtcdSetup::default(),
        );
        server.ask_for_users("reader", "/app/", false);
        let side = format!(
            "peers: [{:?}], username: reader, password_file: {:?}",
            server.url(),
            password.path()
        );
        let yaml = format!(
            "src: {{ type: etcd, {side}, prefix: /other/ }}\ndst: {{ type: sqlite, path: /x }}\n"
        );
        let config = config::parse("clone.yaml", &yaml, &ProcessEnvironment).unwrap();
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
