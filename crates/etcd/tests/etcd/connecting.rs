//! Connections to etcd: peers, certificates, users.

use driftless_core::error::{Error, ErrorKind};
use driftless_core::source::Source as _;
use driftless_etcd::{EtcdCluster, EtcdOptions, EtcdPipelineSide};
use driftless_testkit::etcd::{
    EtcdRelease, EtcdServer, EtcdSetup, FaultProxy, NetworkFault, PASSWORD, TestCertificates,
    {self},
};
use driftless_testkit::until::{PATIENCE, until};

use super::{get, options, raw, store};

fn password_file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    file
}

async fn refused(options: &EtcdOptions) -> Error {
    let error = match EtcdCluster::new(options) {
        Ok(cluster) => cluster.live().await.map(drop).unwrap_err(),
        Err(error) => error,
    };
    assert!(!error.to_string().contains("planted"), "{error}");
    error
}

#[tokio::test]
async fn a_server_reports_its_cluster_and_its_version() {
    for release in EtcdRelease::tested() {
        let server = etcd::own("version", release, &[]);
        let version = if release == EtcdRelease::New {
            "3.6."
        } else {
            "3.4."
        };
        let cluster = EtcdCluster::new(&options(server, "/t/")).unwrap();
        let live = cluster.live().await.unwrap();
        assert!(
            live.version.to_string().starts_with(version),
            "{}",
            live.version
        );
        let head = driftless_etcd::EtcdSource::new(&cluster)
            .head()
            .await
            .unwrap();
        let (partition, position) = head.iter().next().unwrap();
        assert_eq!(partition.as_str(), format!("etcd/{:016x}", live.cluster));
        let revision: i64 = position.to_string()[1..].parse().unwrap();
        assert!(revision <= server.revision() && revision > 0);
    }
}

#[tokio::test]
#[ignore = "make test-long"]
async fn a_user_logs_in_and_login_errors_hide_the_password() {
    for release in EtcdRelease::tested() {
        let server = EtcdServer::start(
            &format!("login-{release:?}"),
            release,
            &EtcdSetup::default(),
        );
        server.put("/app//k", &etcd::base64(b"v"));
        let lease = server.grant(600);
        server.put_leased("/app//leased", &etcd::base64(b"v"), &lease);
        server.ask_for_users("reader", "/app/", false);
        let right = password_file(&format!("{PASSWORD}\n"));
        let wrong = password_file("planted-wrong");
        let with = |file: &tempfile::NamedTempFile, prefix: &str| EtcdOptions {
            user: Some(("reader".into(), file.path().to_owned())),
            ..options(&server, prefix)
        };
        let reads = store(&with(&right, "/app/"));
        assert_eq!(get(&reads, &[b"/k"]).await[0].value(), b"v");
        assert!(
            get(&reads, &[b"/leased"]).await[0].expires().is_some(),
            "a user who may read a key may also read the end of its lease"
        );
        // A restarted server has forgotten all logins.
        server.restart();
        assert_eq!(get(&reads, &[b"/k"]).await.len(), 1);

        let error = refused(&with(&wrong, "/app/")).await;
        assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
        assert!(
            error.to_string().contains("refuses username or password"),
            "{error}"
        );
        let anonymous = store(&options(&server, "/app/"));
        let error = driftless_core::row_store::RowStore::tables(&anonymous)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
        assert!(error.to_string().contains("requires a login"), "{error}");
        let error = driftless_core::row_store::RowStore::tables(&store(&with(&right, "/other/")))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
        assert!(
            error
                .to_string()
                .contains("grant its role access to `prefix`"),
            "{error}"
        );
        let missing = EtcdOptions {
            user: Some(("reader".into(), "/nowhere".into())),
            ..options(&server, "/app/")
        };
        assert!(
            refused(&missing)
                .await
                .to_string()
                .contains("password_file /nowhere")
        );
    }
    // A configured user is no error if the server does not use authentication.
    let file = password_file(PASSWORD);
    for server in etcd::each_version() {
        let given = EtcdOptions {
            user: Some(("reader".into(), file.path().to_owned())),
            ..options(server, "/t/")
        };
        assert!(
            !EtcdCluster::new(&given)
                .unwrap()
                .live()
                .await
                .unwrap()
                .logged_in
        );
    }
}

/// An operator may change the password before the file. That must not end a running process.
#[tokio::test]
#[ignore = "make test-long"]
async fn a_changed_password_is_read_again_from_the_file() {
    let server = EtcdServer::start("rotated", EtcdRelease::usual(), &EtcdSetup::default());
    server.put("/app//k", &etcd::base64(b"v"));
    server.ask_for_users("reader", "/app/", false);
    let file = password_file(PASSWORD);
    let user = Some(("reader".into(), file.path().to_owned()));
    let cluster = EtcdCluster::new(&EtcdOptions {
        user,
        ..options(&server, "/app/")
    })
    .unwrap();
    let source = driftless_etcd::EtcdSource::new(&cluster);
    source.head().await.unwrap();
    let root = format!("root:{PASSWORD}");
    let as_root = |words: &[&str]| server.ctl(&[&["--user", root.as_str()][..], words].concat());
    as_root(&["user", "delete", "reader"]);
    as_root(&["user", "add", "reader:planted-next"]);
    as_root(&["user", "grant-role", "reader", "reader"]);
    let error = source.head().await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Transient
            && error.to_string().contains("reads `password_file` again"),
        "{error}"
    );
    std::fs::write(file.path(), "planted-next").unwrap();
    source.head().await.unwrap();
}

#[tokio::test]
async fn a_cluster_that_enables_authentication_later_is_still_read() {
    let server = EtcdServer::start("users", EtcdRelease::usual(), &EtcdSetup::default());
    server.put("/app//k", &etcd::base64(b"v"));
    let file = password_file(PASSWORD);
    let user = Some(("reader".into(), file.path().to_owned()));
    let reads = store(&EtcdOptions {
        user,
        ..options(&server, "/app/")
    });
    assert_eq!(get(&reads, &[b"/k"]).await[0].value(), b"v");
    server.ask_for_users("reader", "/app/", false);
    assert_eq!(get(&reads, &[b"/k"]).await[0].value(), b"v");
}

#[tokio::test]
async fn certificates_are_verified_on_both_sides_unless_insecure_is_set() {
    let certificates = TestCertificates::generate();
    let file = |name: &str| certificates.folder.join(name);
    for release in EtcdRelease::tested() {
        let setup = EtcdSetup {
            certificates: Some(&certificates),
            mutual: true,
            ..EtcdSetup::default()
        };
        let server = EtcdServer::start(&format!("tls-{release:?}"), release, &setup);
        let ours = EtcdOptions {
            authorities: Some(file("ca.crt")),
            identity: Some((file("root.crt"), file("root.key"))),
            ..options(&server, "/t/")
        };
        EtcdCluster::new(&ours).unwrap().live().await.unwrap();
        for (name, options) in [
            (
                "another authority",
                EtcdOptions {
                    authorities: Some(file("other.crt")),
                    ..ours.clone()
                },
            ),
            (
                "the operating system's authorities",
                EtcdOptions {
                    authorities: None,
                    ..ours.clone()
                },
            ),
            (
                "no certificate of ours",
                EtcdOptions {
                    identity: None,
                    ..ours.clone()
                },
            ),
            (
                "a stranger's",
                EtcdOptions {
                    identity: Some((file("stranger.crt"), file("stranger.key"))),
                    ..ours.clone()
                },
            ),
        ] {
            let error = refused(&options).await;
            // A server that refuses our certificate may close the connection before it reports the reason.
            let cut_short =
                options.authorities == ours.authorities && error.kind() == ErrorKind::Transient;
            assert!(
                cut_short || error.kind() == ErrorKind::Refused,
                "{name}: {error}"
            );
            assert!(
                error.to_string().contains("tls_cert_file"),
                "{name}: {error}"
            );
        }
        EtcdCluster::new(&EtcdOptions {
            insecure: true,
            authorities: None,
            ..ours.clone()
        })
        .unwrap()
        .live()
        .await
        .unwrap();
        let error = refused(&EtcdOptions {
            authorities: Some(file("ext")),
            ..ours.clone()
        })
        .await;
        assert!(
            error.to_string().contains("no certificate in PEM"),
            "{error}"
        );
        let error = refused(&EtcdOptions {
            identity: Some((file("ext"), file("ext"))),
            ..ours.clone()
        })
        .await;
        assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    }
}

/// Clients in Go and C accept such a certificate: <https://github.com/lightningnetwork/lnd/issues/5450>
#[tokio::test]
async fn a_self_signed_certificate_can_be_its_own_authority() {
    let own = TestCertificates::self_signed();
    let other = TestCertificates::self_signed();
    let setup = EtcdSetup {
        certificates: Some(&own),
        ..EtcdSetup::default()
    };
    let server = EtcdServer::start("self-signed", EtcdRelease::usual(), &setup);
    let with = |certificates: &TestCertificates| EtcdOptions {
        authorities: Some(certificates.folder.join("ca.crt")),
        ..options(&server, "/t/")
    };
    EtcdCluster::new(&with(&own)).unwrap().live().await.unwrap();
    let error = refused(&with(&other)).await;
    assert!(
        error.kind() == ErrorKind::Refused
            && error.to_string().contains("a certificate is refused"),
        "{error}"
    );
}

type Body =
    http_body_util::Either<hyper::body::Incoming, http_body_util::Empty<hyper::body::Bytes>>;

/// Starts a proxy that answers `Status` as etcd 3.6.0 to 3.6.11 do for users without the role `root`. Returns its port.
async fn secretive(server: u16) -> u16 {
    use http_body_util::{Either, Empty};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let to = TokioIo::new(
                tokio::net::TcpStream::connect(("127.0.0.1", server))
                    .await
                    .unwrap(),
            );
            let (sender, way) = hyper::client::conn::http2::handshake(TokioExecutor::new(), to)
                .await
                .unwrap();
            tokio::spawn(way);
            let answer = move |request: hyper::Request<hyper::body::Incoming>| {
                let mut sender = sender.clone();
                async move {
                    if request.uri().path() != "/etcdserverpb.Maintenance/Status" {
                        return Ok::<_, hyper::Error>(
                            sender.send_request(request).await?.map(Either::Left),
                        );
                    }
                    let denied = hyper::Response::builder()
                        .header("content-type", "application/grpc")
                        .header("grpc-status", "7")
                        .header("grpc-message", "etcdserver: permission denied");
                    Ok(denied.body(Body::Right(Empty::new())).unwrap())
                }
            };
            let service = hyper::service::service_fn(answer);
            tokio::spawn(
                hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), service),
            );
        }
    });
    port
}

/// <https://github.com/etcd-io/etcd/issues/21663>
#[tokio::test]
#[ignore = "make test-long"]
async fn a_member_that_reports_its_status_only_to_root_is_usable() {
    let server = EtcdServer::start("secretive", EtcdRelease::usual(), &EtcdSetup::default());
    server.put("/app//k", &etcd::base64(b"v"));
    server.ask_for_users("reader", "/app/", false);
    let file = password_file(PASSWORD);
    let port = secretive(server.port).await;
    let with = |prefix: &str| EtcdOptions {
        peers: vec![format!("http://127.0.0.1:{port}")],
        user: Some(("reader".into(), file.path().to_owned())),
        ..options(&server, prefix)
    };
    assert_eq!(get(&store(&with("/app/")), &[b"/k"]).await[0].value(), b"v");
    let told: Vec<String> = Box::pin(driftless_etcd::preflight_checks::look(&with("/app/")))
        .await
        .iter()
        .map(|finding| finding.what.clone())
        .collect();
    assert!(
        told.iter()
            .any(|what| what.contains("shows its status only to the role `root`")),
        "{told:?}"
    );
    let error = refused(&with("/other/")).await;
    assert!(
        error
            .to_string()
            .contains("grant its role access to `prefix`"),
        "{error}"
    );
}

#[tokio::test]
async fn each_peer_is_tried_and_a_lost_one_is_replaced() {
    let server = etcd::source();
    let prefix = etcd::prefix("peers");
    server.put(&format!("{prefix}k"), "v");
    let first = FaultProxy::to(server.port);
    let second = FaultProxy::to(server.port);
    let peers = ["http://127.0.0.1:1".to_owned(), first.url(), second.url()];
    let reads = store(&EtcdOptions {
        peers: peers.to_vec(),
        ..raw(server, &prefix)
    });
    for (down, up) in [(&second, &first), (&first, &second), (&second, &first)] {
        up.set(NetworkFault::Fair);
        down.set(NetworkFault::Cut);
        assert_eq!(get(&reads, &[b"k"]).await.len(), 1);
    }
    first.set(NetworkFault::Cut);
    let error = driftless_core::row_store::RowStore::tables(&reads)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    second.set(NetworkFault::Fair);
    assert_eq!(get(&reads, &[b"k"]).await.len(), 1);
}

/// Missing keepalives reveal a dead peer.
#[tokio::test]
#[ignore = "make test-long"]
async fn a_silent_peer_is_abandoned() {
    let server = etcd::source();
    let prefix = etcd::prefix("silent");
    server.put(&format!("{prefix}k"), "v");
    let first = FaultProxy::to(server.port);
    let second = FaultProxy::to(server.port);
    let mut options = EtcdOptions {
        peers: vec![first.url(), second.url()],
        ..raw(server, &prefix)
    };
    options.timing.limits.connect = std::time::Duration::from_secs(3);
    // Longer than the test waits, so that only the keepalives can end the request.
    options.timing.limits.request = 2 * PATIENCE;
    let reads = store(&options);
    assert_eq!(get(&reads, &[b"k"]).await.len(), 1);
    first.set(NetworkFault::Silent);
    assert_eq!(
        tokio::time::timeout(PATIENCE, get(&reads, &[b"k"]))
            .await
            .unwrap()
            .len(),
        1
    );
}

#[tokio::test]
#[ignore = "make test-long"]
async fn reads_continue_on_another_member_after_a_kill() {
    let members = EtcdServer::cluster("members", EtcdRelease::usual(), &EtcdSetup::default());
    members[0].put("/app/k", "1");
    let peers: Vec<String> = members.iter().map(EtcdServer::url).collect();
    let reads = store(&EtcdOptions {
        layout: driftless_core::model::DataLayout::Raw,
        ..EtcdOptions::new("test", EtcdPipelineSide::Source, &peers, "/app/")
    });
    assert_eq!(get(&reads, &[b"k"]).await[0].value(), b"1");
    members[0].kill();
    until("the other two members accept writes", || {
        members[1].try_ctl(&["put", "/app/k", "2"]).is_ok()
    });
    // Reads are linearizable, whichever member answers.
    assert_eq!(get(&reads, &[b"k"]).await[0].value(), b"2");
    members[1].kill();
    let error = driftless_core::row_store::RowStore::tables(&reads)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    members[0].spawn();
    members[0].wait_ready();
    members[2].put("/app/k", "3");
    assert_eq!(get(&reads, &[b"k"]).await[0].value(), b"3");
}

#[tokio::test]
async fn peers_of_two_clusters_are_an_error() {
    let new = etcd::source();
    let old = etcd::old();
    let way = FaultProxy::to(new.port);
    let both = EtcdOptions {
        peers: vec![way.url(), old.url()],
        ..options(new, "/t/")
    };
    let cluster = EtcdCluster::new(&both).unwrap();
    let live = cluster.live().await.unwrap();
    way.set(NetworkFault::Cut);
    cluster.forget(&live);
    // The right peer has answered before and is only unreachable now.
    let error = cluster.live().await.map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    assert!(error.to_string().contains("two clusters"), "{error}");
    way.set(NetworkFault::Fair);
    cluster.live().await.unwrap();
}

/// While other peers answer, driftless does not notice a peer that it could never use. If the others are then
/// unreachable for a moment, the stream must not end.
#[tokio::test]
async fn peers_that_all_moved_to_another_cluster_are_accepted_on_retry() {
    let new = etcd::source();
    let old = etcd::old();
    let one = FaultProxy::to(new.port);
    let other = FaultProxy::to(new.port);
    let peers = vec![one.url(), other.url()];
    let cluster = EtcdCluster::new(&EtcdOptions {
        peers,
        ..options(new, "/t/")
    })
    .unwrap();
    let first = cluster.live().await.unwrap();
    cluster.forget(&first);
    one.lead_to(old.port);
    other.lead_to(old.port);
    let error = cluster.live().await.map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    assert_ne!(cluster.live().await.unwrap().cluster, first.cluster);
}

#[tokio::test]
#[ignore = "make test-long"]
async fn a_certificate_error_is_temporary_once_another_peer_has_answered() {
    let certificates = TestCertificates::generate();
    let setup = EtcdSetup {
        certificates: Some(&certificates),
        ..EtcdSetup::default()
    };
    let server = EtcdServer::start("expired", EtcdRelease::usual(), &setup);
    let way = FaultProxy::to(etcd::source().port);
    let unknown = server.url();
    let peers = EtcdOptions {
        peers: vec![way.url(), unknown],
        ..options(etcd::source(), "/t/")
    };
    let cluster = EtcdCluster::new(&peers).unwrap();
    let live = cluster.live().await.unwrap();
    way.set(NetworkFault::Cut);
    cluster.forget(&live);
    let error = cluster.live().await.map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    assert!(
        error.to_string().contains("a certificate is refused"),
        "{error}"
    );
    let error = refused(&peers).await;
    assert_eq!(
        error.kind(),
        ErrorKind::Refused,
        "if no peer has answered yet, an operator must act: {error}"
    );
    way.set(NetworkFault::Fair);
    cluster.live().await.unwrap();
}
