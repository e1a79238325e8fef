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
    /// Backup of the controllers to restore; by default the newest state found in this machine's controller,
    /// its local backups, and the backup of --from
    #[arg(long, value_name = "FILE")]
    pub(super) backup: Option<PathBuf>,
    /// URL of the backup of the files, read with the AWS_* variables, or `none` to restore without it; by
    /// default the target of this machine's hourly backups
    #[arg(long, value_name = "URL|none")]
    pub(super) from: Option<String>,
    /// Machines to remove instead of waiting for them; controllers' machines that cannot be reached are
    /// removed without being named
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = checked("lost", check_machine_name))]
    pub(super) lost: Vec<String>,
    /// How long to wait for the other machines
    #[arg(long = "wait-timeout", value_name = "DURATION", default_value = "30m", value_parser = duration_ms("wait-timeout", ANY_MS))]
    pub(super) wait_timeout_ms: u64,
    /// How long the new cluster grants no key, so that the old cluster's holders end first. Give the old
    /// cluster's last --max-ttl; by default the value that this machine recorded as one of its controllers,
    /// or else the command asks
    #[arg(long, value_name = "DURATION")]
    pub(super) quarantine: Option<String>,
    /// Issue only fencing tokens above this one; needed if a wall clock was wrong at this restore or an earlier one
    #[arg(long, value_name = "TOKEN")]
    pub(super) above_token: Option<u64>,
    /// Continue even if keys may lose writes, or if --join discards changes that only this machine has
    #[arg(long)]
    pub(super) accept_loss: bool,
    /// Do not ask: confirm that unreachable controllers stay off, keep the listed access tokens, and choose
    /// this machine's state if the backups have diverged. Losing data still needs --accept-loss
    #[arg(long)]
    pub(super) yes: bool,
    /// Join the cluster that another machine is restoring; that machine prints the value to pass
    #[arg(long, value_name = "CLUSTER@IP", value_parser = new_cluster, conflicts_with_all = ["backup", "from", "lost", "quarantine", "above_token"])]
    pub(super) join: Option<NewCluster>,
    #[command(flatten)]
    pub(super) place: DirArgs,
}

/// The value of `--join`: the id of the cluster being restored, and the address of its first machine.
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
