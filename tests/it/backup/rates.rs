//! A backup and a restore of a million items, beside `pg_dump -Fc` and `pg_restore`.

use driftless_testkit::scale::figure;

use super::*;

/// Runs a command. Returns its seconds, and its peak memory in MiB.
fn measure(site: &Site, command: &str) -> (f64, u64) {
    let usage = crate::scaling::measure(site, &["sh", "-c", command]);
    (usage.seconds, usage.peak_bytes >> 20)
}

#[test]
fn a_million_items_take_no_longer_than_with_pg_dump_and_pg_restore() {
    let case = Case::new("million", "postgresql", None, "");
    let (Side::Pg(source), site) = (&case.source, &case.site) else {
        unreachable!()
    };
    crate::scaling::fill(source, 1_000_000);
    let (ours, theirs) = (
        driftless_testkit::paths::program(),
        pg::bin_dir().display().to_string(),
    );
    let sum = "select count(*), sum(hashtextextended(kv::text, 0)) from kv";
    let rounds = [(); 3].map(|()| {
        let [by_them, by_us] = ["dumped", "restored"].map(|name| PgDb::empty(pg::primary(), name));
        let commands = [
            format!("{theirs}/pg_dump -Fc -f dump '{}'", source.url()),
            format!("{ours} backup -c clone.yaml"),
            format!("{theirs}/pg_restore -d '{}' dump", by_them.url()),
            format!(
                "{ours} restore --from {} -i identity --to '{}'",
                case.uri,
                by_us.url()
            ),
        ];
        let measured = commands.map(|command| {
            source.run("checkpoint");
            measure(site, &command)
        });
        assert_eq!(source.run(sum), by_us.run(sum));
        measured
    });
    let median = |index: usize| {
        let mut times = rounds.map(|round| round[index].0);
        times.sort_by(f64::total_cmp);
        times[1]
    };
    let holds =
        [(1, "backup", "pg_dump -Fc"), (3, "restore", "pg_restore")].map(|(index, name, peer)| {
            let (ours, theirs, peak) = (
                median(index),
                median(index - 1),
                rounds.iter().map(|round| round[index].1).max().unwrap(),
            );
            figure(
                "11.2",
                name,
                format!("1 M items in {ours:.1} s and {peak} MiB; {peer} {theirs:.1} s"),
            );
            ours <= theirs && peak <= 256 + 32
        });
    assert_eq!(holds, [true; 2]);
}
