//! Checks a cluster for problems before a pipeline uses it. Changes nothing.

use std::time::Duration;

use etcd_client::{Compare, CompareOp, Txn, TxnOp};

use super::connect::{Cluster, Live};
use super::fault::{Cause, cause};
use super::layout::Keys;
use super::ledger;
use super::limits::{MeasuredLimits, TxnSize};
use super::options::{Options, Role};
use super::read::Reader;
use crate::error::Result;
use crate::model::{Finding, Layout, Level};

/// The assumed speed of a first copy over a slow network, in keys per second. A local copy is ten times as fast.
const KEYS_PER_SECOND: u64 = 4_000;
/// The lower bound for the estimated duration of a first copy, in seconds.
const MIN_COPY_SECONDS: u64 = 10;
/// How long [`history`] measures the cluster's write rate.
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// The quota of a member's database in bytes, unless `--quota-backend-bytes` sets another.
const QUOTA: i64 = 2 << 30;

/// Checks a cluster through each of its peers, and returns what it has found.
pub async fn look(options: &Options) -> Vec<Finding> {
    let mut found = Vec::new();
    if options.insecure {
        found.push(Finding::warning(
            "`insecure` is set, so driftless does not verify servers: an attacker on the network can read and change \
             the data",
            "use `https://` and `tls_ca_file`, and remove `insecure`",
        ));
    }
    let mut first = None;
    for peer in &options.peers {
        let alone = Options { peers: vec![peer.clone()], ..options.clone() };
        match one(&alone).await {
            Ok((cluster, live)) => {
                of_member(peer, &live, options.role, &mut found);
                match first.replace(live.cluster) {
                    None => of_keys(&cluster, &live, &mut found).await,
                    Some(before) if before != live.cluster => {
                        let what = format!("{peer} belongs to another cluster than the peer before it in `peers`");
                        found.push(Finding::error(what, "in `peers`, name the members of one cluster only"));
                    }
                    Some(_) => {}
                }
            }
            Err(error) => found.push(Finding::of_error(&error)),
        }
    }
    found
}

async fn one(options: &Options) -> Result<(Cluster, Live)> {
    let cluster = Cluster::new(options)?;
    let live = cluster.live().await?;
    Ok((cluster, live))
}

fn of_member(peer: &str, live: &Live, role: Role, found: &mut Vec<Finding>) {
    if role == Role::Source {
        for defect in live.version.defects() {
            found.push(Finding::warning(
                format!("{peer} is version {}: {defect}", live.version),
                "upgrade to the newest patch release; until then, `driftless verify` finds lost changes",
            ));
        }
    }
    let Some(health) = &live.health else {
        found.push(Finding::new(
            Level::Note,
            format!("{peer} shows its status only to the role `root`, so driftless cannot check its alarms and quota"),
            "upgrade to etcd 3.5.32 or 3.6.12, which show it to every user",
        ));
        return;
    };
    // Each member reports the alarms of all members, as text that contains the alarm's name.
    for (word, what) in [
        ("NOSPACE", "accepts no writes: the quota of a member is used up"),
        ("CORRUPT", "reports that the data of a member is damaged"),
    ] {
        if health.complaints.iter().any(|complaint| complaint.contains(word)) {
            found.push(Finding::error(format!("{peer} {what}"), "see `etcdctl alarm list`"));
        }
    }
    // Members before 3.6 do not report their quota.
    let (quota, level, whose) = match health.quota {
        0 => (QUOTA, Level::Note, "of etcd's default quota"),
        quota => (quota, Level::Warning, "of its quota"),
    };
    if role == Role::Sink && health.size > quota / 10 * 8 {
        found.push(Finding::new(
            level,
            format!("the database of {peer} uses {} of the {} MiB {whose}", health.size >> 20, quota >> 20),
            "compact and defragment it, or raise --quota-backend-bytes",
        ));
    }
}

async fn of_keys(cluster: &Cluster, live: &Live, found: &mut Vec<Finding>) {
    let options = cluster.options();
    if options.user.is_some() && !live.logged_in {
        found.push(Finding::warning(
            "`username` is set, but the cluster requires no login: every client that reaches it can read and write",
            "run `etcdctl auth enable`",
        ));
    }
    let reader = Reader::new(cluster);
    let (from, end) = (reader.keys.first(b""), reader.keys.end(b""));
    match reader.count(from, end).await {
        Ok((0, _)) if options.role == Role::Source => found.push(Finding::error(
            format!("there is no key under {:?}", options.prefix),
            "set `prefix` to the prefix that your application writes to; for Teleport, that is `storage.prefix`",
        )),
        Ok((count, _)) if options.role == Role::Source && !options.journaled => {
            let takes = MIN_COPY_SECONDS.max(count / KEYS_PER_SECOND);
            match history(&reader).await {
                Ok(Some(reaches)) if reaches < takes => found.push(Finding::warning(
                    format!(
                        "the journal is off, and the cluster keeps only the last {reaches} s of its history, but a \
                         copy of {count} keys may take {takes} s; if driftless misses changes, it compares both sides \
                         again"
                    ),
                    "remove `enabled: false` from `journal`, or keep more history (--auto-compaction-retention)",
                )),
                Ok(_) => {}
                Err(error) => found.push(Finding::of_error(&error)),
            }
        }
        Ok(_) => {}
        Err(error) => found.push(Finding::of_error(&error)),
    }
    if options.role == Role::Sink {
        of_neighbours(&reader, found).await;
        of_writing(cluster, reader.keys.stored(b"/"), found).await;
    }
}

/// Counts the keys that the prefix may match by accident. For `/app`, that includes `/app-billing/x`, but not `/app/x`.
async fn neighbours(reader: &Reader) -> Result<u64> {
    let prefix = reader.cluster.options().prefix.as_str();
    if reader.keys.layout() != Layout::Raw || prefix.is_empty() || prefix.ends_with('/') {
        return Ok(0);
    }
    let below = Keys::new(Layout::Raw, format!("{prefix}/").as_bytes());
    let (all, _) = reader.count(reader.keys.first(b""), reader.keys.end(b"")).await?;
    let (below, _) = reader.count(below.first(b""), below.end(b"")).await?;
    let (itself, _) = reader.count(reader.keys.first(b""), reader.keys.next(b"")).await?;
    Ok(all.saturating_sub(below + itself))
}

/// Adds a warning about the keys that [`neighbours`] counts: they may belong to another program.
async fn of_neighbours(reader: &Reader, found: &mut Vec<Finding>) {
    match neighbours(reader).await {
        Ok(0) => {}
        Ok(count) => found.push(Finding::warning(
            format!(
                "`prefix` {:?} does not end with `/`, so it also covers {count} keys that only begin with the same \
                 characters; in a destination, driftless deletes those that the source lacks",
                reader.cluster.options().prefix
            ),
            "end `prefix` with `/`, unless you want these keys in the copy",
        )),
        Err(error) => found.push(Finding::of_error(&error)),
    }
}

/// Returns how many seconds the cluster's history reaches back, at the current write rate. `None` if nothing was ever
/// compacted, or nothing is written. etcd does not report its history's length, so this searches for the oldest
/// readable revision.
async fn history(reader: &Reader) -> Result<Option<u64>> {
    const ATTEMPT: &str = "find out how far back the history reaches";
    let (_, newest) = reader.newest().await?;
    // The newest revision known to be compacted, and the oldest known to be readable.
    let (mut gone, mut kept) = (0, newest);
    while kept - gone > 1 {
        let next = i64::midpoint(gone, kept);
        match reader.look_at(ATTEMPT, next).await? {
            Ok(()) => kept = next,
            Err(error) if cause(&error) == Cause::Compacted => gone = next,
            Err(error) => return Err(reader.cluster.fault(ATTEMPT, &error)),
        }
    }
    tokio::time::sleep(SAMPLE_TIME).await;
    let (_, later) = reader.newest().await?;
    let happens = u64::try_from(later - newest).unwrap_or_default() / SAMPLE_TIME.as_secs();
    let reaches = u64::try_from(newest - kept).unwrap_or_default().checked_div(happens);
    Ok(reaches.filter(|_| gone > 0))
}

/// Checks whether the user may write to a destination, and how much one transaction can hold.
async fn of_writing(cluster: &Cluster, data: Vec<u8>, found: &mut Vec<Finding>) {
    for (what, key) in [("the keys under `prefix`", data), ("driftless' own records", ledger::streams())] {
        if let Err(error) = may_write(cluster, key).await {
            let advice = "give the user's role readwrite on `prefix` and `/driftless/`, and check the cluster's quota";
            return found.push(Finding::error(error.during(format!("write {what}")).to_string(), advice));
        }
    }
    let measured = MeasuredLimits::default();
    match measured.learn(cluster).await {
        Ok(()) => {
            let TxnSize { ops, bytes } = measured.max_txn();
            let what = format!(
                "one transaction can hold {ops} operations and {} KiB; driftless splits larger transactions of the \
                 source, and logs and counts them",
                bytes >> 10
            );
            found.push(Finding::note(what));
        }
        Err(error) => found.push(Finding::of_error(&error)),
    }
}

/// Sends a write whose condition can never hold. The server still refuses it if the user lacks the permission.
async fn may_write(cluster: &Cluster, key: Vec<u8>) -> Result<()> {
    const ATTEMPT: &str = "check the permission";
    // A key's version is never below 0.
    let never = Compare::version(key.clone(), CompareOp::Less, 0);
    let txn = Txn::new().when([never]).and_then([TxnOp::put(key, "", None)]);
    let answer = cluster.once(ATTEMPT, |mut live| async move { live.kv.txn(txn).await }).await?;
    answer.map(drop).map_err(|error| cluster.fault(ATTEMPT, &error))
}
