use crate::common::ANY_MS;
use crate::help::RESTORES;
use crate::machine::args::DirArgs;
use clap::Args;
use holdfast_api::FieldError;
use holdfast_api::machine::check_machine_name;
use holdfast_settings::{checked, duration_ms};
use std::net::IpAddr;
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(after_help = format!("\
Run it on one controller's machine. It prints the command for the others, and lists the keys that go back before it takes their
files over. It ends all backends, deletes nothing, and can be repeated after an interruption.

Examples:
  holdfast restore
  holdfast restore --settings machine.tar    # on a new machine, if none is left
  holdfast restore --rehearse --settings machine.tar    # on any machine; changes nothing

{RESTORES}"))]
pub(crate) struct RestoreArgs {
    /// Only read the backups, and say what a restore from them would bring back; exit with 1 if they are not
    /// usable. The cluster may be running
    #[arg(long, conflicts_with_all = ["join", "lost"])]
    pub(super) rehearse: bool,
    /// Archive from `holdfast machines save-settings`, for a new machine that has the saved machine's address
    #[arg(long, value_name = "FILE")]
    pub(super) settings: Option<PathBuf>,
    /// Backup of the controllers to restore; by default the newest of this controller's state, this machine's
    /// backups, and those in the backup of the files
    #[arg(long, value_name = "FILE")]
    pub(super) backup: Option<PathBuf>,
    /// Backup of the files, with the AWS_* variables, or none; by default that of this machine's hourly
    /// backups
    #[arg(long, value_name = "URL|none")]
    pub(super) from: Option<String>,
    /// Machines to remove instead of waiting for them, besides the controllers' machines that cannot be
    /// reached
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = checked("lost", check_machine_name))]
    pub(super) lost: Vec<String>,
    /// How long to wait for the other machines
    #[arg(long = "wait-timeout", value_name = "DURATION", default_value = "30m", value_parser = duration_ms("wait-timeout", ANY_MS))]
    pub(super) wait_timeout_ms: u64,
    /// The old cluster's longest ttl at its end; no key is acquired for this long. Asked for unless this
    /// machine was one of its controllers
    #[arg(long, value_name = "DURATION")]
    pub(super) quarantine: Option<String>,
    /// Issue only fencing tokens above this one; needed if a wall clock was wrong at this restore or an earlier one
    #[arg(long, value_name = "TOKEN")]
    pub(super) above_token: Option<u64>,
    /// Continue even if keys may lose writes, or --join gives up changes that only this machine has
    #[arg(long)]
    pub(super) accept_loss: bool,
    /// Confirm that the controllers that cannot be reached stay off, keep the listed access tokens,
    /// take this machine's branch if the sources have diverged, and ask nothing; a loss still needs --accept-loss
    #[arg(long)]
    pub(super) yes: bool,
    /// Join the cluster that another machine is restoring; that machine prints the value to pass
    #[arg(long, value_name = "CLUSTER@IP", value_parser = new_cluster, conflicts_with_all = ["backup", "from", "lost", "quarantine", "above_token"])]
    pub(super) join: Option<NewCluster>,
    #[command(flatten)]
    pub(super) place: DirArgs,
}

/// A restored cluster, and the address of its first machine.
#[derive(Debug, Clone)]
pub(super) struct NewCluster {
    pub(super) id: String,
    pub(super) address: IpAddr,
}

fn new_cluster(text: &str) -> Result<NewCluster, FieldError> {
    let parse =
        |(id, address): (&str, &str)| Some(NewCluster { id: id.to_owned(), address: address.parse().ok()? });
    text.trim().split_once('@').and_then(parse).ok_or_else(|| {
        FieldError::new(
            "join",
            format!("must be CLUSTER@IP as the first machine has printed it, got {text:?}"),
        )
    })
}
