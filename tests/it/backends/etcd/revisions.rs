//! Clients that keep running through the promotion of raw keys.

use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer};
use driftless_testkit::program::TestSite;
use driftless_testkit::until::PATIENCE;

#[test]
#[ignore = "make test-long"]
fn no_watch_waits_for_a_revision_of_the_old_cluster() {
    let [source, sink] =
        ["revisions-from", "revisions-to"].map(|name| etcd::own(name, EtcdRelease::New, &[]));
    source.put("/registry/a", "1");
    source.restore(&["--bump-revision", "1000000000", "--mark-compacted"]);
    let side = |server: &EtcdServer| {
        format!(
            "{{ type: etcd, peers: ['{}'], prefix: /registry/, layout: raw }}",
            server.url()
        )
    };
    let site = TestSite::new(
        "revisions",
        &format!("src: {}\ndst: {}\n", side(source), side(sink)),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    source.put("/registry/lost", "2");
    let next = (source.revision() + 1).to_string();
    source.kill();

    let refused = site.run("promote", &["--source-lost"]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    let words = refused.stderr.split_whitespace();
    sink.restore(
        &words
            .skip_while(|word| *word != "--bump-revision")
            .take(3)
            .collect::<Vec<_>>(),
    );
    assert_eq!(site.done("promote", &["--source-lost"])["promoted"], true);
    assert_eq!(sink.dump("/registry/").len(), 1);
    assert!(
        sink.try_ctl(&["watch", "--rev", &next, "--prefix", "/registry/"])
            .unwrap_err()
            .contains("compacted")
    );
}
