//! The options of an etcd cluster, with all defaults filled in.

use std::path::PathBuf;
use std::time::Duration;

use driftless_core::model::DataLayout;
use driftless_core::timing_settings::TimingSettings;

/// LIMIT: the most watches that read ahead at once. Each may buffer a full HTTP/2 flow-control window of events.
pub(crate) const AHEAD: usize = 3;
/// The most watches that are open on one connection. The connection's flow-control window must have room for them all.
pub(crate) const WATCHES: u32 = AHEAD as u32 + 2;

/// Which side of a pipeline the cluster is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdPipelineSide {
    /// driftless only reads the cluster.
    Source,
    /// driftless writes to the cluster.
    Sink,
}

/// The options of one side of a pipeline: one prefix of one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdOptions {
    /// The pipeline's name.
    pub pipeline: String,
    /// Which side the cluster is on.
    pub role: EtcdPipelineSide,
    /// The addresses of the configured members, each with scheme, host and port.
    pub peers: Vec<String>,
    /// The prefix of every key; it begins with a slash in Teleport's layout.
    pub prefix: String,
    /// Whether keys and values are stored in Teleport's format or raw.
    pub layout: DataLayout,
    /// Client certificate and key, as PEM files.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Trusted certificate authorities, as a PEM file; `None`: those of the operating system.
    pub authorities: Option<PathBuf>,
    /// Whether any server certificate is accepted.
    pub insecure: bool,
    /// User name, and the file that holds the password.
    pub user: Option<(String, PathBuf)>,
    /// Timeout for connecting to one peer.
    pub dial_timeout: Duration,
    /// The largest size of a request in bytes. `None`: etcd's default, 1.5 MiB.
    pub max_message: Option<usize>,
    /// How many requests about leases may be sent per second.
    pub lease_budget: u32,
    /// Whether a journal keeps the changes that happen during the first copy.
    pub journaled: bool,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
}

impl EtcdOptions {
    /// Whether both lead to the same peers, with the same credentials and the same trust.
    pub(crate) fn connects_like(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|one| {
            (
                &one.peers,
                &one.identity,
                &one.authorities,
                one.insecure,
                &one.user,
            )
        });
        ours == theirs
    }

    /// Returns the default options for a prefix of the cluster with these peers.
    pub fn new(pipeline: &str, role: EtcdPipelineSide, peers: &[String], prefix: &str) -> Self {
        Self {
            pipeline: pipeline.to_owned(),
            role,
            peers: peers.to_vec(),
            prefix: prefix.to_owned(),
            layout: DataLayout::Cluster,
            identity: None,
            authorities: None,
            insecure: false,
            user: None,
            dial_timeout: TimingSettings::default().limits.connect,
            max_message: None,
            // LIMIT: one request costs the cluster's leader about ten microseconds. So this is half a percent of one of
            // its cores, and covers 5 000 leases in ten seconds.
            lease_budget: 500,
            journaled: true,
            timing: TimingSettings::default(),
        }
    }
}
