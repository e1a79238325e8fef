use crate::common::ANY_MS;
use clap::{Args, Subcommand};
use holdfast_api::LeaseConfig;
use holdfast_api::address::check_host_port;
use holdfast_settings::{checked, duration_ms};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show whether the cluster is healthy, and what to do if it is not; exits with 1 unless it is healthy
    Status {
        /// Has no effect; accepted so that scripts written for version 0.7 keep working
        #[arg(long, hide = true)]
        check: bool,
        /// Refresh every two seconds until Ctrl-C
        #[arg(long)]
        watch: bool,
    },
    /// Wait up to --timeout until every --controller, or a whole `holdfast dev` cluster, can serve requests;
    /// for scripts
    Ready,
    /// List the controllers
    Members,
    /// Form a new cluster from running controllers that are not yet members of one
    #[command(after_help = "\
The request goes to the first --controller that responds, which must be a member. Repeat an interrupted init at
the same controller.

Example:
  holdfast --controller http://10.0.0.1:7101 cluster init --members 10.0.0.1:7201,10.0.0.2:7201,10.0.0.3:7201")]
    Init {
        /// Peer addresses at which the members reach each other; they get the ids 1, 2, 3 in this order
        #[arg(
            long,
            value_name = "HOST:PORT,...",
            required = true,
            value_delimiter = ',',
            value_parser = checked("members", check_host_port)
        )]
        members: Vec<String>,
        /// Lease of keys without a --ttl: time from a renewal to the next (renew), SIGTERM (soft), SIGKILL
        /// (hard) and freeing the key (expiry). The defaults are shown, but a value without renew= gets
        /// renew=30s
        #[arg(long, value_name = LeaseConfig::default().to_string(), value_parser = holdfast_settings::lease)]
        lease: Option<LeaseConfig>,
        /// Longest lease that a key may request with --ttl; by default 60s, or the expiry= given in --lease.
        /// After a restore, the cluster grants no key for this long
        #[arg(long = "max-ttl", value_name = "DURATION", value_parser = duration_ms("max-ttl", ANY_MS))]
        max_ttl_ms: Option<u64>,
    },
    /// Add a running controller that is not yet a member of a cluster; it gets a new id
    #[command(after_help = "Example:\n  holdfast cluster add 10.0.0.4:7201 --wait")]
    Add {
        /// Peer address at which the members reach the controller
        #[arg(value_name = "HOST:PORT", value_parser = checked("the address", check_host_port))]
        peer_addr: String,
        /// Wait until the controller is a voter
        #[arg(long)]
        wait: bool,
        /// Timeout for --wait
        #[arg(
            long = "wait-timeout",
            value_name = "DURATION",
            default_value = "60s",
            value_parser = duration_ms("wait-timeout", ANY_MS)
        )]
        wait_timeout_ms: u64,
        /// Let the controller vote before a majority has all saves of the built-in store; the loss of one
        /// controller can then lose saves
        #[arg(long)]
        accept_loss: bool,
    },
    /// Change the peer address of a controller, which keeps its id and its data
    Move {
        /// Id of the member
        id: u64,
        /// New peer address at which the other members reach it
        #[arg(value_name = "HOST:PORT", value_parser = checked("the address", check_host_port))]
        peer_addr: String,
    },
    /// Remove a controller permanently; its id is never reused
    Remove {
        /// Id of the member
        id: u64,
        /// Do not wait until the other controllers have all saves of the built-in store; saves that only this
        /// controller has are lost
        #[arg(long)]
        accept_loss: bool,
    },
    /// Choose the correct state when the controllers' checksums differ and no majority agrees
    #[command(after_help = "\
Controllers with a different checksum at that index are removed from the cluster and stop permanently. `holdfast cluster status`
shows the index and the checksums.")]
    AcceptChecksum {
        /// Log index at which the checksums differ
        index: u64,
        /// The correct checksum
        value: String,
    },
    /// Grant and renew keys again in a cluster that has stopped because a restored cluster replaced it
    #[command(after_help = "First stop the other cluster and its backends, or a key can run in both.")]
    Resume,
    /// Show the format level, or raise it once every controller runs a version that supports the new one
    #[command(after_help = "\
The format level determines which commands and records all controllers understand. After it is raised, no earlier version can be
started on the cluster's data directories.")]
    FormatLevel {
        /// The new level; if omitted, shows the current level and what each controller supports
        level: Option<u32>,
        /// Raise the format level even if its access rules may break applications; without --force, the
        /// command then fails and lists those applications
        #[arg(long, requires = "level")]
        force: bool,
    },
    /// Raise the longest --ttl of a key; only a restore lowers it
    #[command(after_help = "After a restore, the cluster acquires no key for this long.")]
    MaxTtl {
        /// The new value, at most 24h
        #[arg(value_name = "DURATION", value_parser = duration_ms("max-ttl", ANY_MS))]
        max_ttl_ms: u64,
    },
    /// Transfer leadership to another member; fails unless that member leads afterwards
    TransferLeader {
        /// Id of the new leader; by default the current leader chooses
        #[arg(long, value_name = "ID")]
        to: Option<u64>,
    },
    /// Test failover on this cluster: contend for locks while each voter leads in turn
    #[command(after_help = "\
The drill needs an admin token, and uses the namespace holdfast-drill. It stops no process, and does not move
the leader of a degraded cluster. It gives the leadership back and releases its locks, also after Ctrl-C. The
exit code is 0 only if every check has passed.

Examples:
  holdfast cluster drill
  holdfast cluster drill --watch 2m --max-pause 3s")]
    Drill(DrillArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DrillArgs {
    /// Do not move the leader; measure for this long while you stop a controller or cut it off
    #[arg(long = "watch", value_name = "DURATION", value_parser = duration_ms("watch", 1_000..=86_400_000))]
    pub(super) watch_ms: Option<u64>,
    /// Fail if writes pause for longer than this; by default the longest pause that keys without a --ttl
    /// survive. If given, keys whose ttl the drill cannot read are assumed to survive such a pause
    #[arg(long = "max-pause", value_name = "DURATION", value_parser = duration_ms("max-pause", 1..=u64::MAX))]
    pub(super) max_pause_ms: Option<u64>,
}
