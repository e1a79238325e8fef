//! `holdfast machines`.

use crate::commands::cluster::when_free;
use crate::common::{Cell, CliError, Out, confirm, listing};
use crate::machine;
use crate::machine::args::DirArgs;
use crate::machine::layout::Layout;
use crate::machine::renew;
use clap::Subcommand;
use holdfast_api::ApiErrorKind;
use holdfast_api::machine::{MachineRole, check_machine_name, drone_name, roles_text};
use holdfast_api::machines::MachineInfo;
use holdfast_client::{Client, RequestOptions};
use holdfast_settings::checked;
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(crate) enum MachinesCommand {
    /// List the machines that have joined
    List,
    /// Remove a dead machine, and revoke its tokens; a working one runs `holdfast leave`
    Remove {
        /// Name of the machine
        #[arg(value_parser = checked("name", check_machine_name))]
        name: String,
        /// Do not wait until the other controllers have all saves of the built-in store; those that only its controller has are lost
        #[arg(long)]
        accept_loss: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Renew this machine's certificates if they are due, and update the controllers' URLs in its settings
    Renew {
        /// Keep doing so, as holdfast-renew.service does
        #[arg(long)]
        watch: bool,
        #[command(flatten)]
        place: DirArgs,
    },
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
            listing::print(&client()?.list_machines().await?, out, none, machine_row)
        }
        MachinesCommand::Remove { name, accept_loss, yes } => {
            remove(&client()?, &name, accept_loss, yes, out).await
        }
        MachinesCommand::Renew { watch, place } => {
            renew::run(&Layout::new(&place)?, watch, options, out).await.map_err(machine::plain)
        }
    }
}

fn machine_row(machine: &MachineInfo) -> Vec<Cell> {
    let of_role = |role, value: Option<String>, none: &str| match value {
        _ if !machine.roles.contains(&role) => "-".to_owned(),
        value => value.unwrap_or_else(|| none.to_owned()),
    };
    vec![
        Cell::Left("NAME", machine.name.clone()),
        Cell::Left("ADDRESS", machine.address.clone()),
        Cell::Left("ROLES", roles_text(&machine.roles)),
        Cell::Left(
            "MEMBER",
            of_role(MachineRole::Controller, machine.member.map(|id| id.to_string()), "not added"),
        ),
        Cell::Left("DRONE", of_role(MachineRole::Drone, machine.drone_state.clone(), "not registered")),
        Cell::Left("JOIN TOKEN", machine.join_token.clone()),
        Cell::Maybe("REMARKS", machine.drone_problem.clone().unwrap_or_default()),
    ]
}

async fn remove(
    client: &Client,
    name: &str,
    accept_loss: bool,
    yes: bool,
    out: &Out,
) -> Result<(), CliError> {
    let machine = client.list_machines().await?.into_iter().find(|machine| machine.name == name);
    let machine = machine.ok_or_else(|| {
        CliError::Failed(format!("there is no machine {name}; `holdfast machines list` shows them"))
    })?;
    if !yes {
        let drone =
            machine.drone_state.as_ref().map(|state| format!(" Its drone is {state}.")).unwrap_or_default();
        let loss = if accept_loss { " Saves that only its controller has are lost." } else { "" };
        let risk = format!(
            "{name} loses its tokens, so backends that still run there end when their leases do, and their files are \
             not saved.{drone}{loss} A working machine runs `holdfast leave` instead."
        );
        confirm(&risk, "Remove it?", "if the machine is dead, or not to be trusted", out)?;
    }
    match when_free(client, || client.remove_machine_with(name, accept_loss)).await {
        // An attempt whose response was lost has revoked the token of the next one.
        Err(error) if error.kind() == Some(ApiErrorKind::Unauthorized) => {
            return Err(CliError::Failed(format!(
                "this command's token was revoked meanwhile. If it was one of {name}'s, {name} is removed; `holdfast machines list` \
                 on another controller shows it"
            )));
        }
        removed => removed?,
    }
    let mut text = format!("{name} is removed, and its tokens are revoked");
    if machine.drone_state.is_some() {
        let drone = drone_name(name);
        text += &format!(
            "\nIts keys expire by themselves. Those with files go on from their last save, or with on_loss: wait, \
             wait for `holdfast drones lost {drone}`."
        );
    }
    if machine.roles.contains(&MachineRole::Controller) {
        text +=
            &format!("\nTo replace it: `holdfast join-tokens create --roles {}`", roles_text(&machine.roles));
    }
    out.result(&json!({"updated": true}), &text)
}
