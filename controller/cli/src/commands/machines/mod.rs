pub(super) mod change;
mod isolate;
mod new_domain;

use crate::commands::cluster::retry_if_changing;
use crate::common::certificates::STALE_RECORDS;
use crate::common::{Cell, CliError, Out, adjusted, confirm, failed, listing};
use crate::machine;
use crate::machine::agent;
use crate::machine::args::DirArgs;
use crate::machine::layout::Layout;
use change::ChangeCommand;
use clap::{Args, Subcommand};
use holdfast_api::ApiErrorKind;
use holdfast_api::http::ClusterInfo;
use holdfast_api::machine::{MachineRole, check_machine_name, drone_name, roles_text};
use holdfast_api::machines::MachineInfo;
use holdfast_client::{Client, ClientError, RequestOptions};
use holdfast_settings::checked;
use serde_json::json;

/// Timeout of the check for a majority. It is longer than an election takes.
const ELECTION_MS_MAX: u64 = 4_000;
const AFTER_THEFT: &str =
    "Now replace what it has known: see \"A stolen machine\" in docs/operating/machines.md.";

#[derive(Debug, Subcommand)]
pub(crate) enum MachinesCommand {
    /// List the machines that have joined
    List,
    /// Remove a dead machine, and revoke its tokens; a working one runs `holdfast leave`
    Remove(RemoveArgs),
    /// Revoke the key URLs of a machine that was removed earlier, and turns out to be stolen
    RevokeUrls {
        /// The removed machine's name; a current machine of that name is not affected
        #[arg(value_parser = checked("name", check_machine_name))]
        name: String,
    },
    /// Save the settings and CAs of this machine, which a restore needs if no machine is left
    SaveSettings(machine::archive::SaveArgs),
    #[command(flatten)]
    Change(ChangeCommand),
    /// Give each new backend its own /tmp, terminals and network, on all machines
    IsolateBackends(isolate::IsolateArgs),
    /// Renew this machine's certificates if they are due, update its settings, and report the results of its
    /// checks
    Renew {
        /// Keep running and repeat the renewal, as holdfast-renew.service does
        #[arg(long)]
        watch: bool,
        #[command(flatten)]
        place: DirArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Name of the machine
    #[arg(value_parser = checked("name", check_machine_name))]
    name: String,
    /// Do not wait until the other controllers have all saves of the built-in store; saves that only this
    /// machine's controller has are lost
    #[arg(long)]
    accept_loss: bool,
    /// Also revoke the key URLs that were requested with the access token of the machine's command line
    #[arg(long)]
    stolen: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(
    client: impl Fn() -> Result<Client, CliError>,
    command: MachinesCommand,
    options: &RequestOptions,
    out: &Out,
) -> Result<(), CliError> {
    match command {
        MachinesCommand::List => {
            let none = "no machines; only those that have run `holdfast init` or `holdfast join` are listed";
            let machines = client()?.list_machines().await?;
            let has_drones = machines.iter().any(|machine| machine.roles.contains(&MachineRole::Drone));
            listing::print(&machines, out, none, |machine| machine_row(machine, has_drones))
        }
        MachinesCommand::Remove(args) => remove(&client()?, &args, out).await,
        MachinesCommand::SaveSettings(args) => machine::archive::save(&args, out).await,
        MachinesCommand::RevokeUrls { name } => {
            let updated = client()?.revoke_key_urls_of_machine(&name).await?;
            let text = match updated {
                true => format!("the key URLs of the removed machine {name} are revoked\n{AFTER_THEFT}"),
                false => format!("no key URL of a removed machine {name} is valid"),
            };
            out.result(&json!({"updated": updated}), &text)
        }
        MachinesCommand::Change(command) => change::run(&client()?, command, out).await,
        MachinesCommand::IsolateBackends(args) => isolate::run(&client()?, args, out).await,
        MachinesCommand::Renew { watch, place } => {
            agent::run(&Layout::new(&place)?, watch, options, out).await.map_err(machine::plain)
        }
    }
}

fn machine_row(machine: &MachineInfo, has_drones: bool) -> Vec<Cell> {
    let of_role = |role, value: Option<String>, none: &str| match value {
        _ if !machine.roles.contains(&role) => "-".to_owned(),
        value => value.unwrap_or_else(|| none.to_owned()),
    };
    let drone =
        has_drones.then(|| of_role(MachineRole::Drone, machine.drone_state.clone(), "not registered"));
    vec![
        Cell::Left("NAME", machine.name.clone()),
        Cell::Left("ADDRESS", machine.address.clone()),
        Cell::Left("ROLES", roles_text(&machine.roles)),
        Cell::Left(
            "MEMBER",
            of_role(MachineRole::Controller, machine.member.map(|id| id.to_string()), "not added"),
        ),
        Cell::Maybe("DRONE", drone.unwrap_or_default()),
        Cell::Left("JOIN TOKEN", machine.join_token.clone()),
        Cell::Maybe(
            "REMARKS",
            Vec::from_iter(machine.problems.iter().chain(&machine.drone_problem).cloned()).join("; "),
        ),
    ]
}

/// Fails quickly, with advice, if the controllers have no majority.
async fn require_majority(client: &Client) -> Result<ClusterInfo, CliError> {
    let ms = client.options().deadline_ms.min(ELECTION_MS_MAX);
    let brief = adjusted(client, |it| (it.deadline_ms, it.attempt_ms) = (ms, ms));
    brief.get_cluster().await.map_err(|error| match (&error, error.kind()) {
        (ClientError::Unreachable { .. }, _) | (_, Some(ApiErrorKind::NoLeader)) => failed!(
            "nothing was changed: removing a machine needs a majority of the controllers, and there is no leader. `holdfast cluster \
             status` shows which are missing. Start them again, or if they are lost, follow \"Restore\" in docs/operating/backup.md"
        ),
        _ => error.into(),
    })
}

async fn remove(client: &Client, args: &RemoveArgs, out: &Out) -> Result<(), CliError> {
    let RemoveArgs { accept_loss, stolen, yes, .. } = *args;
    let name = args.name.as_str();
    let cluster = require_majority(client).await?;
    let Some(machine) = client.list_machines().await?.into_iter().find(|machine| machine.name == name) else {
        return Err(failed!("there is no machine {name}; `holdfast machines list` shows them"));
    };
    let is_controller = machine.roles.contains(&MachineRole::Controller);
    let urls = match (is_controller && !cluster.key_store_only, stolen) {
        (false, _) => "",
        (true, false) => " Key URLs that were requested with its command line stay valid.",
        (true, true) => " Key URLs that were requested with its command line stop working.",
    };
    if !yes {
        let drone = machine.drone_state.as_ref().map_or_default(|state| {
            format!(" Its drone is {state}; backends that still run there end when their leases do, and their files are not saved.")
        });
        let loss = if accept_loss { " Saves that only its controller has are lost." } else { "" };
        let risk = format!(
            "{name} loses its tokens.{drone}{loss}{urls} A working machine runs `holdfast leave` instead."
        );
        confirm(&risk, "Remove it?", "if the machine is dead, or not to be trusted", out)?;
    }
    let ask = async || match stolen {
        true => client.remove_stolen_machine(name, accept_loss).await,
        false => client.remove_machine_with(name, accept_loss).await,
    };
    match retry_if_changing(client, ask).await {
        // The removal may have succeeded and revoked our own token, which made a retry fail.
        Err(error) if error.kind() == Some(ApiErrorKind::Unauthorized) => {
            return Err(failed!(
                "this command's token was revoked meanwhile. If it was one of {name}'s, {name} is removed; `holdfast machines list` \
                 on another controller shows it"
            ));
        }
        removed => removed?,
    }
    let mut text = format!("{name} is removed, and its tokens are revoked.{urls}");
    if machine.drone_state.is_some() {
        let drone = drone_name(name);
        text += &format!(
            "\nIts keys expire by themselves. Those with files go on from their last save, or with on_loss: wait, \
             wait for `holdfast drones lost {drone}`."
        );
    }
    if machine.roles.contains(&MachineRole::Proxy) {
        text += &format!("\n{STALE_RECORDS}");
    }
    if stolen {
        text += &format!("\n{AFTER_THEFT}");
    }
    if is_controller {
        text +=
            &format!("\nTo replace it: `holdfast join-tokens create --roles {}`", roles_text(&machine.roles));
    }
    out.result(&json!({"updated": true}), &text)
}
