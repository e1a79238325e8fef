use crate::common::format::{clean, duration};
use crate::common::listing::{self, Limit};
use crate::common::{Cell, CliError, Clock, Out};
use clap::{Args, Subcommand};
use holdfast_api::access_tokens::{AccessTokenInfo, CreateAccessToken};
use holdfast_api::{AccessGrant, AccessRole};
use holdfast_client::Client;
use holdfast_settings::duration_ms;
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(crate) enum TokensCommand {
    /// Create an access token, and print its secret, which is shown only once
    Create(CreateArgs),
    /// List the access tokens, without their secrets
    List {
        #[command(flatten)]
        limit: Limit,
    },
    /// Revoke an access token and close the connections that use it
    Revoke {
        /// Name of the access token
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Roles:
  admin    everything
  connect  connect to keys, terminate backends and read their output; with --namespace only there
  drone    what one drone needs
  lock     take, watch and stop locks; with --namespace only there
  proxy    what proxies and DNS servers need
  read     read everything but backups, output and access tokens

Examples:
  holdfast tokens create alice --role admin
  holdfast tokens create web --role connect --templates notes,sheets
  holdfast tokens create dr-a --role drone --drone dr-a | install -m 0600 -o holdfast /dev/stdin /etc/holdfast/drone-token")]
pub(crate) struct CreateArgs {
    /// Name of the access token, shown in listings and the audit log
    pub(crate) name: String,
    /// Role of the token: admin, connect, drone, lock, proxy or read
    #[arg(long)]
    pub(crate) role: AccessRole,
    /// With --role drone: name of the drone
    #[arg(long, value_name = "NAME")]
    pub(crate) drone: Option<String>,
    /// With --role connect or lock: restrict the token to keys in this namespace
    #[arg(long, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<String>,
    /// With --role connect: the token starts only these templates, sees only their backends, and takes no locks
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub(crate) templates: Option<Vec<String>>,
    /// How long the token is valid; by default until it is revoked
    #[arg(long = "expires-in", value_name = "DURATION", value_parser = duration_ms("expires-in", 1..=u64::MAX))]
    pub(crate) expires_in_ms: Option<u64>,
}

pub(crate) async fn run(client: &Client, command: TokensCommand, out: &Out) -> Result<(), CliError> {
    match command {
        TokensCommand::Create(CreateArgs { name, role, drone, namespace, templates, expires_in_ms }) => {
            let mut request = CreateAccessToken::new(name, role);
            request.drone = drone;
            request.namespace = namespace;
            request.templates = templates;
            request.expires_in_ms = expires_in_ms;
            request.check()?;
            let created = client.issue_access_token(&request).await?;
            if !out.json {
                out.note("keep this secret; it is not shown again:");
            }
            out.result(&created, &created.secret)
        }
        TokensCommand::List { limit } => {
            let tokens = client.list_access_tokens(listing::page_rows(limit.rows));
            let tokens = listing::collect(tokens, limit.rows, out).await?;
            let clock = Clock::read(client, out).await.unwrap_or_default();
            listing::print(&tokens, out, "no access tokens", |token| row(token, &clock))
        }
        TokensCommand::Revoke { name } => {
            client.revoke_access_token(&name).await?;
            out.result(&json!({ "name": name }), &format!("{} is revoked", clean(&name)))
        }
    }
}

fn row(token: &AccessTokenInfo, clock: &Clock) -> Vec<Cell> {
    let AccessGrant { role, drone, namespace } = &token.grant;
    vec![
        Cell::Left("NAME", clean(&token.name)),
        Cell::Left("ROLE", role.as_str().to_owned()),
        Cell::Maybe("FOR", drone.as_ref().or(namespace.as_ref()).map_or_default(|only| clean(only))),
        Cell::Maybe("TEMPLATES", token.templates.as_deref().unwrap_or_default().join(",")),
        Cell::Left("CREATED", clock.time(token.created_at)),
        Cell::Right("EXPIRES IN", token.expires_in_ms.map_or_else(|| "never".to_owned(), duration)),
    ]
}
