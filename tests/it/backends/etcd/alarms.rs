//! A source that says of itself that it is corrupt.

use driftless::config;
use driftless_core::yaml::ProcessEnvironment;
use driftless_testkit::etcd::{EtcdRelease, EtcdServer, EtcdSetup};
use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client};

#[tokio::test]
async fn an_alarm_is_seen_on_a_connection_that_is_older() {
    let server = EtcdServer::start("alarm", EtcdRelease::usual(), &EtcdSetup::default());
    let yaml = format!(
        "src: {{ type: etcd, peers: [{:?}], prefix: /teleport/ }}\ndst: {{ type: sqlite, path: /x }}\n",
        server.url()
    );
    let config = config::parse("clone.yaml", &yaml, &ProcessEnvironment).unwrap();
    let source = config.open_source(&config.pipelines[0]).unwrap();
    assert_eq!(source.inspector.damage().await.unwrap(), None);

    let mut client = Client::connect([server.url()], None).await.unwrap();
    let status = client.status().await.unwrap();
    let mut alarm = AlarmOptions::new();
    alarm.with_member(status.leader());
    client
        .alarm(AlarmAction::Activate, AlarmType::Corrupt, Some(alarm))
        .await
        .unwrap();

    let damage = source.inspector.damage().await.unwrap();
    assert!(damage.is_some_and(|why| why.contains("CORRUPT")));
}
