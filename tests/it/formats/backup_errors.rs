//! The error for a backup that does not open names the real cause.

use super::fixture::{FixtureSite, fixtures};

#[test]
fn only_a_wrong_identity_is_blamed_for_a_backup_that_does_not_open() {
    let edit = |script: &str| format!("LC_ALL=C sed -i '{script}' bucket/log/*");
    let cases = [
        (
            edit("s/^-> driftless 1 /-> driftless 7 /"),
            "it has format 7",
        ),
        (
            edit("s/^-> driftless 1 ey/-> driftless 1 ex/"),
            "it is encrypted for this identity",
        ),
        (edit("1s/age/ego/"), "its entries have no manifest"),
        (
            "rm identity; age-keygen -o identity".to_owned(),
            "it was not written for this identity",
        ),
    ];

    for (script, cause) in cases {
        let fixture = FixtureSite::unpack(&fixtures().join("0.1.0"), "failed-back");
        fixture.sh(&script);

        let refused = fixture.run(
            "driftless restore --from file://$FOLDER/bucket --identity identity --to sqlite://$FOLDER/new",
        );
        assert_eq!(refused.code, Some(2), "{script}: {}", refused.stderr);
        assert!(
            refused.stderr.contains(cause),
            "{script}: {}",
            refused.stderr
        );
    }
}
