//! `holdfast join-tokens`.

use crate::common::format::duration;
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

#[derive(Debug, Subcommand)]
pub(crate) enum JoinTokensCommand {
    /// Create a join token, and print it, which happens only once
    #[command(
        after_help = "Example:\n  holdfast join-tokens create --roles controller,drone,proxy    # to replace a controller's machine"
    )]
    Create {
        /// Name of the token, shown in listings and the audit log; by default a random one
        #[arg(value_parser = checked("name", check_name))]
        name: Option<String>,
        /// Roles that machines may take: controller, drone, proxy. Whoever joins as a controller is an administrator
        #[arg(long, value_name = "ROLE,...", value_delimiter = ',', default_value = "drone")]
        roles: Vec<MachineRole>,
        /// With the role controller: how many machines may take it; by default one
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
            let mut request = CreateJoinToken::new(name, roles.into_iter().collect(), expires_in_ms);
            request.controllers = controllers;
            request.check()?;
            let created = client.create_join_token(&request).await?;
            let name = &request.name;
            let lifetime = duration(expires_in_ms);
            out.note(&format!(
                "the join token {name} is valid for {lifetime}; run `holdfast join TOKEN` on each new machine"
            ));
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

fn token_row(token: &JoinTokenInfo) -> Vec<Cell> {
    vec![
        Cell::Left("NAME", token.name.clone()),
        Cell::Left("ROLES", roles_text(&token.roles)),
        Cell::Right("CONTROLLERS LEFT", token.controllers_left.to_string()),
        Cell::Right("EXPIRES IN", duration(token.expires_in_ms)),
    ]
}
