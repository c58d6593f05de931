//! Tables that have one name and one region, as in two accounts.

use driftless_testkit::boto::{DynamoDb, simulated};
use driftless_testkit::program::TestSite;
use serde_json::json;

use crate::support::cluster::cluster_items;
use crate::support::output::assert_says;

#[test]
#[ignore = "make test-long"]
fn a_restore_tells_the_sites_from_each_other_and_from_a_rehearsal() {
    let [src, dst, rehearsal] = [(); 3].map(|()| DynamoDb {
        table: "teleport".into(),
        server: simulated(&json!({})),
    });
    src.server.teleport(&src.table);
    src.fill(&cluster_items());

    let site = TestSite::new("namesakes", "");
    site.configure(&format!(
        "src: {}\ndst: {}\nbackup: {{ uri: 'file://{}/bucket', recipients: [{}] }}\n",
        src.yaml(),
        dst.yaml(),
        site.folder().display(),
        site.recipient()
    ));
    site.done("backup", &[]);
    let restore = |to: &str| site.done("restore", &["--identity", "identity", "--to", to]);

    let uri = format!(
        "dynamodb://teleport?region=us-east-1&endpoint={}&access_key=test&secret_key=test",
        rehearsal.server.url()
    );
    assert!(restore(&uri)["primary"].is_null());
    assert_says(&site.run("gate", &[]), 1, &["is still a replica"]);

    assert_eq!(restore("dst")["timeline"], 2);
    site.done("gate", &[]);
}
