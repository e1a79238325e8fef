use crate::common::format::{count, duration};
use crate::common::{Cell, CliError, Out, listing};
use clap::Subcommand;
use holdfast_api::machine::{MachineRole, roles_text};
use holdfast_api::machines::{
    CreateJoinToken, JOIN_TOKEN_CONTROLLERS, JOIN_TOKEN_LIFETIME_MS, JoinTokenInfo,
};
use holdfast_api::names::check_name;
use holdfast_client::Client;
use holdfast_settings::{checked, duration_ms, number};
use serde_json::json;
use std::collections::BTreeSet;

#[derive(Debug, Subcommand)]
pub(crate) enum JoinTokensCommand {
    /// Create a join token and print it; it is shown only once
    #[command(
        after_help = "Example:\n  holdfast join-tokens create --controllers 1    # to replace a controller's machine"
    )]
    Create {
        /// Name of the token, shown in listings and the audit log; by default a random one
        #[arg(value_parser = checked("name", check_name))]
        name: Option<String>,
        /// Roles that machines may take: controller, drone, proxy. Whoever joins as a controller is an
        /// administrator. By default drone; with --controllers, or in a cluster that is only a key store, the
        /// roles of the controllers' machines
        #[arg(long, value_name = "ROLE,...", value_delimiter = ',')]
        roles: Vec<MachineRole>,
        /// How many machines may take the role controller; by default one, if the token has that role
        #[arg(long, value_name = "NUMBER", value_parser = number("controllers", JOIN_TOKEN_CONTROLLERS))]
        controllers: Option<u32>,
        /// How long the token is valid, at most 365d
        #[arg(long = "expires-in", value_name = "DURATION", default_value = "1h", value_parser = duration_ms("expires-in", JOIN_TOKEN_LIFETIME_MS))]
        expires_in_ms: u64,
    },
    /// List the join tokens that have not expired
    List,
    /// Revoke a join token; machines that have joined with it stay
    Revoke {
        /// Name of the token
        #[arg(value_parser = checked("name", check_name))]
        name: String,
    },
}

pub(crate) async fn run(client: &Client, command: JoinTokensCommand, out: &Out) -> Result<(), CliError> {
    match command {
        JoinTokensCommand::Create { name, roles, controllers, expires_in_ms } => {
            let name = name.unwrap_or_else(|| format!("jt-{:08x}", rand::random::<u32>()));
            let roles = match roles.is_empty() {
                true => default_roles(client, controllers.is_some()).await?,
                false => roles.into_iter().collect(),
            };
            let mut request = CreateJoinToken::new(name, roles, expires_in_ms);
            request.controllers = controllers;
            request.check()?;
            let created = client.create_join_token(&request).await?;
            let name = &request.name;
            let lifetime = duration(expires_in_ms);
            let roles = roles_text(&request.roles);
            out.note(&format!(
                "the join token {name} allows {roles} for {lifetime}; run `holdfast join TOKEN` on each new machine"
            ));
            if let admitted @ 1.. = request.controllers() {
                let admitted = count(admitted.into(), "controller");
                out.note(&format!(
                    "keep it secret: it admits {admitted}, and a controller is an administrator"
                ));
            }
            out.result(&created, &created.token)
        }
        JoinTokensCommand::List => {
            listing::print(&client.list_join_tokens().await?, out, "no join tokens", token_row)
        }
        JoinTokensCommand::Revoke { name } => {
            client.revoke_join_token(&name).await?;
            out.result(
                &json!({"updated": true}),
                &format!("{name} is revoked; `holdfast machines list` shows who has joined with it"),
            )
        }
    }
}

/// Returns a join token's default roles: only drone, since a controller would be an administrator. With
/// `wants_controllers`, or in a plain key store, returns the roles of the existing controllers' machines.
async fn default_roles(client: &Client, wants_controllers: bool) -> Result<BTreeSet<MachineRole>, CliError> {
    if !wants_controllers && !client.get_cluster().await?.key_store_only {
        return Ok([MachineRole::Drone].into());
    }
    let each = client.list_machines().await?.into_iter().map(|machine| machine.roles);
    let of_controllers = each.filter(|roles| roles.contains(&MachineRole::Controller));
    Ok(of_controllers.flatten().chain([MachineRole::Controller]).collect())
}

fn token_row(token: &JoinTokenInfo) -> Vec<Cell> {
    vec![
        Cell::Left("NAME", token.name.clone()),
        Cell::Left("ROLES", roles_text(&token.roles)),
        Cell::Right("CONTROLLERS LEFT", token.controllers_left.to_string()),
        Cell::Right("EXPIRES IN", duration(token.expires_in_ms)),
    ]
}
