//! `holdfast machines` and `holdfast join-tokens`.

use super::args::{JoinTokensCommand, MachinesCommand};
use super::layout::Layout;
use super::renew;
use crate::cluster::when_free;
use crate::confirm::confirm;
use crate::error::CliError;
use crate::format::duration;
use crate::listing;
use crate::output::{Column, Out};
use holdfast_api::ApiErrorKind;
use holdfast_api::machine::{MachineRole, drone_name, roles_text};
use holdfast_api::machines::{CreateJoinToken, JoinTokenInfo, MachineInfo};
use holdfast_client::{Client, RequestOptions};
use serde_json::json;

const MACHINE_COLUMNS: [Column; 7] = [
    Column::Left("NAME"),
    Column::Left("ADDRESS"),
    Column::Left("ROLES"),
    Column::Left("MEMBER"),
    Column::Left("DRONE"),
    Column::Left("JOIN TOKEN"),
    Column::Maybe("REMARKS"),
];
const TOKEN_COLUMNS: [Column; 4] = [
    Column::Left("NAME"),
    Column::Left("ROLES"),
    Column::Right("CONTROLLERS LEFT"),
    Column::Right("EXPIRES IN"),
];

pub(crate) async fn machines(
    client: impl Fn() -> Result<Client, CliError>,
    command: MachinesCommand,
    options: &RequestOptions,
    out: &Out,
) -> Result<(), CliError> {
    match command {
        MachinesCommand::List => {
            let none = "no machines; only those that have run `holdfast init` or `holdfast join` are listed";
            listing::print(&client()?.list_machines().await?, out, none, &MACHINE_COLUMNS, machine_row)
        }
        MachinesCommand::Remove { name, yes } => remove(&client()?, &name, yes, out).await,
        MachinesCommand::Renew { watch, place } => {
            renew::run(&Layout::new(&place)?, watch, options, out).await.map_err(super::plain)
        }
    }
}

fn machine_row(machine: &MachineInfo) -> Vec<String> {
    let of_role = |role, value: Option<String>, none: &str| match value {
        _ if !machine.roles.contains(&role) => "-".to_owned(),
        value => value.unwrap_or_else(|| none.to_owned()),
    };
    vec![
        machine.name.clone(),
        machine.address.clone(),
        roles_text(&machine.roles),
        of_role(MachineRole::Controller, machine.member.map(|id| id.to_string()), "not added"),
        of_role(MachineRole::Drone, machine.drone_state.clone(), "not registered"),
        machine.join_token.clone(),
        machine.drone_problem.clone().unwrap_or_default(),
    ]
}

async fn remove(client: &Client, name: &str, yes: bool, out: &Out) -> Result<(), CliError> {
    let machine = client.list_machines().await?.into_iter().find(|machine| machine.name == name);
    let machine = machine.ok_or_else(|| {
        CliError::Failed(format!("there is no machine {name}; `holdfast machines list` shows them"))
    })?;
    if !yes {
        let drone =
            machine.drone_state.as_ref().map(|state| format!(" Its drone is {state}.")).unwrap_or_default();
        let risk = format!(
            "{name} loses its tokens, so backends that still run there end when their leases do, and their files are \
             not saved.{drone} A working machine runs `holdfast leave` instead."
        );
        confirm(&risk, "Remove it?", "if the machine is dead, or not to be trusted", out)?;
    }
    match when_free(client, || client.remove_machine(name)).await {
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

pub(crate) async fn join_tokens(
    client: &Client,
    command: JoinTokensCommand,
    out: &Out,
) -> Result<(), CliError> {
    match command {
        JoinTokensCommand::Create { name, roles, controllers, expires_in_ms } => {
            let name = name.unwrap_or_else(|| format!("jt-{:08x}", rand::random::<u32>()));
            let mut request = CreateJoinToken::new(name, roles.into_iter().collect(), expires_in_ms);
            request.controllers = controllers;
            request.check()?;
            let created = client.create_join_token(&request).await?;
            let (name, lifetime) = (&request.name, duration(expires_in_ms));
            out.note(&format!(
                "the join token {name} is valid for {lifetime}; run `holdfast join TOKEN` on each new machine"
            ));
            out.result(&created, &created.token)
        }
        JoinTokensCommand::List => listing::print(
            &client.list_join_tokens().await?,
            out,
            "no join tokens",
            &TOKEN_COLUMNS,
            token_row,
        ),
        JoinTokensCommand::Revoke { name } => {
            client.revoke_join_token(&name).await?;
            out.result(
                &json!({"updated": true}),
                &format!("{name} is revoked; `holdfast machines list` shows who has joined with it"),
            )
        }
    }
}

fn token_row(token: &JoinTokenInfo) -> Vec<String> {
    vec![
        token.name.clone(),
        roles_text(&token.roles),
        token.controllers_left.to_string(),
        duration(token.expires_in_ms),
    ]
}
