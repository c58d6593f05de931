//! Checks a cluster for problems before a pipeline uses it. Changes nothing.

use std::time::Duration;

use driftless_core::error::Result;
use driftless_core::model::{CheckFinding, DataLayout, FindingSeverity};
use etcd_client::{Compare, CompareOp, Txn, TxnOp};

use crate::checkpoint_records;
use crate::connect::{EtcdCluster, EtcdMemberConnection};
use crate::errors::{EtcdErrorCause, cause};
use crate::key_codec::EtcdKeyCodec;
use crate::options::{EtcdOptions, EtcdPipelineSide};
use crate::read_rows::EtcdRowReader;
use crate::transaction_limits::MeasuredTransactionLimits;

/// The assumed speed of a first copy over a slow network, in keys per second. A local copy is ten times as fast.
const KEYS_PER_SECOND: u64 = 4_000;
/// The lower bound for the estimated duration of a first copy, in seconds.
const MIN_COPY_SECONDS: u64 = 10;
/// How long [`history`] measures the cluster's write rate.
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// The quota of a member's database in bytes, unless `--quota-backend-bytes` sets another.
const QUOTA: i64 = 2 << 30;

/// Connects to each peer of a cluster, and returns the problems that it finds.
pub async fn look(options: &EtcdOptions) -> Vec<CheckFinding> {
    let mut found = Vec::new();
    if options.insecure {
        found.push(CheckFinding::warning(
            "`insecure` is set, so driftless does not verify servers: an attacker on the network can read and change \
             the data",
            "use `https://` and `tls_ca_file`, and remove `insecure`",
        ));
    }
    let mut first = None;
    for peer in &options.peers {
        let alone = EtcdOptions {
            peers: vec![peer.clone()],
            ..options.clone()
        };
        match connect(&alone).await {
            Ok((cluster, live)) => {
                check_member(peer, &live, options.role, &mut found);
                match first.replace(live.cluster) {
                    None => check_keys(&cluster, &live, &mut found).await,
                    Some(before) if before != live.cluster => {
                        let what = format!(
                            "{peer} and the previous entry of `peers` belong to different clusters"
                        );
                        found.push(CheckFinding::error(
                            what,
                            "in `peers`, name the members of one cluster only",
                        ));
                    }
                    Some(_) => {}
                }
            }
            Err(error) => found.push(CheckFinding::of_error(&error)),
        }
    }
    found
}

async fn connect(options: &EtcdOptions) -> Result<(EtcdCluster, EtcdMemberConnection)> {
    let cluster = EtcdCluster::new(options)?;
    let live = cluster.live().await?;
    Ok((cluster, live))
}

fn check_member(
    peer: &str,
    live: &EtcdMemberConnection,
    role: EtcdPipelineSide,
    found: &mut Vec<CheckFinding>,
) {
    if role == EtcdPipelineSide::Source {
        for defect in live.version.defects() {
            found.push(CheckFinding::warning(
                format!("{peer} is version {}: {defect}", live.version),
                "upgrade to the newest patch release; until then, `driftless verify` finds lost changes",
            ));
        }
    }
    let Some(health) = &live.health else {
        found.push(CheckFinding::new(
            FindingSeverity::Note,
            format!("{peer} shows its status only to the role `root`, so driftless cannot check its alarms and quota"),
            "upgrade to etcd 3.5.32 or 3.6.12, which show it to every user",
        ));
        return;
    };
    // Each member reports the alarms of all members, as text that contains the alarm's name.
    for (word, what) in [
        (
            "NOSPACE",
            "accepts no writes: the quota of a member is used up",
        ),
        ("CORRUPT", "reports that the data of a member is damaged"),
    ] {
        if health.problems.iter().any(|problem| problem.contains(word)) {
            found.push(CheckFinding::error(
                format!("{peer} {what}"),
                "see `etcdctl alarm list`",
            ));
        }
    }
    // Members before 3.6 do not report their quota.
    let (quota, level, quota_name) = match health.quota {
        0 => (QUOTA, FindingSeverity::Note, "etcd's default quota"),
        quota => (quota, FindingSeverity::Warning, "its quota"),
    };
    if role == EtcdPipelineSide::Sink && health.size > quota / 10 * 8 {
        found.push(CheckFinding::new(
            level,
            format!(
                "the database of {peer} uses {} of the {} MiB of {quota_name}",
                health.size >> 20,
                quota >> 20
            ),
            "compact and defragment it, or raise --quota-backend-bytes",
        ));
    }
}

async fn check_keys(
    cluster: &EtcdCluster,
    live: &EtcdMemberConnection,
    found: &mut Vec<CheckFinding>,
) {
    let options = cluster.options();
    if options.user.is_some() && !live.logged_in {
        found.push(CheckFinding::warning(
            "`username` is set, but the cluster requires no login: every client that reaches it can read and write",
            "run `etcdctl auth enable`",
        ));
    }
    let reader = EtcdRowReader::new(cluster);
    let or_error = |checked: Result<Option<CheckFinding>>| {
        checked.unwrap_or_else(|error| Some(CheckFinding::of_error(&error)))
    };
    found.extend(or_error(check_key_count(&reader).await));
    if options.role == EtcdPipelineSide::Sink {
        found.extend(or_error(check_prefix(&reader).await));
        check_writing(cluster, reader.keys.stored(b"/"), found).await;
    }
}

/// Checks that the keys can be read. A source must also have keys, and enough history for a first copy.
async fn check_key_count(reader: &EtcdRowReader) -> Result<Option<CheckFinding>> {
    let options = reader.cluster.options();
    let (count, _) = reader
        .count(reader.keys.first(b""), reader.keys.end(b""))
        .await?;
    if options.role == EtcdPipelineSide::Source && count == 0 {
        reader.refuse_foreign_keys().await?;
        return Ok(Some(CheckFinding::error(
            format!("there is no key under {:?}", options.prefix),
            "set `prefix` to the prefix that your application writes to; for Teleport, that is `storage.prefix`",
        )));
    }
    if options.role == EtcdPipelineSide::Sink || options.journaled {
        return Ok(None);
    }
    let copy_time = MIN_COPY_SECONDS.max(count / KEYS_PER_SECOND);
    let Some(kept) = history(reader).await?.filter(|kept| *kept < copy_time) else {
        return Ok(None);
    };
    Ok(Some(CheckFinding::warning(
        format!(
            "copying {count} keys may take {copy_time} s, but the cluster keeps only the last {kept} s of its history; \
             with the journal off, driftless may miss changes, and must then compare both sides again"
        ),
        "remove `enabled: false` from `journal`, or keep more history (--auto-compaction-retention)",
    )))
}

/// Warns if the prefix also matches keys that may belong to another program. For the prefix `/app`, such a key is
/// `/app-billing/x`, but not `/app/x`.
async fn check_prefix(reader: &EtcdRowReader) -> Result<Option<CheckFinding>> {
    let prefix = reader.cluster.options().prefix.as_str();
    if reader.keys.layout() != DataLayout::Raw || prefix.is_empty() || prefix.ends_with('/') {
        return Ok(None);
    }
    let below = EtcdKeyCodec::new(DataLayout::Raw, format!("{prefix}/").as_bytes());
    let (all, _) = reader
        .count(reader.keys.first(b""), reader.keys.end(b""))
        .await?;
    let (below, _) = reader.count(below.first(b""), below.end(b"")).await?;
    let (itself, _) = reader
        .count(reader.keys.first(b""), reader.keys.next(b""))
        .await?;
    let count = all.saturating_sub(below + itself);
    let what = format!(
        "`prefix` {prefix:?} does not end with `/`, so it also covers {count} keys that only begin with the same \
         characters; in a destination, driftless deletes those that the source lacks"
    );
    Ok((count > 0).then(|| {
        CheckFinding::warning(
            what,
            "end `prefix` with `/`, unless you want these keys in the replica",
        )
    }))
}

/// Estimates how many seconds of history the cluster keeps, at the current write rate. Returns `None` if the cluster
/// has never compacted, or is idle. etcd does not report its history's length, so this function searches for the oldest
/// readable revision.
async fn history(reader: &EtcdRowReader) -> Result<Option<u64>> {
    const ATTEMPT: &str = "find out how far back the history reaches";
    let (_, newest) = reader.newest().await?;
    // The newest revision known to be compacted, and the oldest known to be readable.
    let mut compacted = 0;
    let mut readable = newest;
    while readable - compacted > 1 {
        let next = i64::midpoint(compacted, readable);
        match reader.probe_revision(ATTEMPT, next).await? {
            Ok(()) => readable = next,
            Err(error) if cause(&error) == EtcdErrorCause::Compacted => compacted = next,
            Err(error) => return Err(reader.cluster.translate_error(ATTEMPT, &error)),
        }
    }
    tokio::time::sleep(SAMPLE_TIME).await;
    let (_, later) = reader.newest().await?;
    let write_rate = u64::try_from(later - newest).unwrap_or_default() / SAMPLE_TIME.as_secs();
    let reaches = u64::try_from(newest - readable)
        .unwrap_or_default()
        .checked_div(write_rate);
    Ok(reaches.filter(|_| compacted > 0))
}

/// Checks whether the user may write to a destination, and how much one transaction can hold.
async fn check_writing(cluster: &EtcdCluster, data: Vec<u8>, found: &mut Vec<CheckFinding>) {
    for (what, key) in [
        ("the keys under `prefix`", data),
        ("driftless' own records", checkpoint_records::pipelines()),
    ] {
        // A key's version is never below 0, so this writes nothing. The server still checks the permission.
        let never = Compare::version(key.clone(), CompareOp::Less, 0);
        let txn = Txn::new()
            .when([never])
            .and_then([TxnOp::put(key, "", None)]);
        if let Err(error) = cluster.write(&format!("write {what}"), txn).await {
            let advice = "give the user's role readwrite on `prefix` and `/driftless/`, and check the cluster's quota";
            return found.push(CheckFinding::error(error.to_string(), advice));
        }
    }
    let measured = MeasuredTransactionLimits::default();
    match measured.learn(cluster).await {
        Ok(()) => {
            let ops = measured.max_txn().nested_ops();
            let bytes = measured.max_txn().bytes;
            let what = format!(
                "one transaction can hold {ops} operations, and is assumed to hold {} KiB; driftless splits larger \
                 transactions of the source, and logs and counts them",
                bytes >> 10
            );
            found.push(CheckFinding::note(what));
        }
        Err(error) => found.push(CheckFinding::of_error(&error)),
    }
}
