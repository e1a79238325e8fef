mod code;
mod deploy;
mod file;
mod history;
mod new;
mod prefetch;
mod retry;
mod risks;
mod roll;

use crate::commands::files::store::Access;
use crate::common::format::{count, or_dash};
use crate::common::listing::{self, Limit};
use crate::common::{Cell, CliError, Out};
use clap::Subcommand;
use code::VersionArgs;
use deploy::{DeployArgs, RollbackArgs};
use holdfast_api::names::check_name;
use holdfast_api::templates::{TemplateConfig, TemplateInfo};
use holdfast_client::Client;
use holdfast_settings::checked;
use retry::RetryArgs;
use roll::RollArgs;
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(crate) enum TemplatesCommand {
    /// Print a commented template to start from, as TOML; needs no cluster
    #[command(after_help = "Examples:
  holdfast templates new > app.toml
  holdfast templates new -- node /run/holdfast-code/server.js > app.toml
  holdfast templates new -- sh -c 'exec python3 -m http.server --bind $HOST $PORT' > app.toml")]
    New {
        /// Command that its backends run; it must listen on $PORT. By default a web server for the key's files
        #[arg(last = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Store a template, or its next version; running backends keep their version. Version numbers are not
    /// consecutive
    #[command(after_help = "Example:
  holdfast templates new > app.toml
  holdfast templates put app app.toml")]
    Put {
        #[command(flatten)]
        version: VersionArgs,
        /// Do not ask, even if the new `namespaces` would take a host name offline
        #[arg(long)]
        yes: bool,
    },
    /// Try a new version on one key, then restart every running backend with it; rolls back if it fails
    #[command(after_help = "Example, for a directory ./app with a server.js that listens on $PORT:
  holdfast templates new -- node /run/holdfast-code/server.js > app.toml
  holdfast templates deploy app app.toml --code ./app
  holdfast keys url doc-7 --template app")]
    Deploy(DeployArgs),
    /// List the last versions of a template, and the keys that are pinned to a version other than the current
    /// one
    #[command(after_help = "Example:\n  holdfast templates history app")]
    History {
        /// Name of the template
        name: String,
    },
    /// Show the fields in which two versions differ
    #[command(after_help = "Example:\n  holdfast templates diff app")]
    Diff {
        /// Name of the template
        name: String,
        /// The old version; by default the last released one before TO
        from: Option<u64>,
        /// The new version; by default the current one
        to: Option<u64>,
    },
    /// Store an earlier version again, and restart the backends that run anything else
    #[command(after_help = "Example:\n  holdfast templates rollback app")]
    Rollback(RollbackArgs),
    /// Try the current version again on the keys that are pinned to an earlier or a later version
    #[command(after_help = "Example:\n  holdfast templates retry app --key doc-7")]
    Retry(RetryArgs),
    /// List the templates
    List {
        #[command(flatten)]
        limit: Limit,
    },
    /// Print a template in the form that put reads; only administrators see the values of env, credentials and unknown fields
    #[command(after_help = "Example:\n  holdfast templates show app")]
    Show {
        /// Name of the template
        name: String,
    },
    /// Delete a template and its alarms, unless `keys keep` keeps a key running with it. Its key URLs stop
    /// working; its backends keep running
    Delete {
        /// Name of the template
        #[arg(value_parser = checked("template", check_name))]
        name: String,
        /// Do not ask before taking its host names offline and deleting its alarms
        #[arg(long)]
        yes: bool,
    },
    /// Restart, one by one, the keys that `keys keep` keeps running and that run older versions; rolls back
    /// if the newest version fails
    #[command(after_help = "Example:\n  holdfast templates roll app")]
    Roll(RollArgs),
}

pub(crate) async fn run(
    client: impl Fn() -> Result<Client, CliError>,
    access: Access<'_>,
    command: TemplatesCommand,
    out: &Out,
) -> Result<(), CliError> {
    match command {
        TemplatesCommand::New { command } => new::run(&command, out),
        TemplatesCommand::Put { version, yes } => {
            let client = &client()?;
            let name = &version.name;
            let (file, config) = version.prepare(client, access, yes, out).await?;
            let stored = client.store_template(name, &config).await.map_err(|error| file.explain(error))?;
            file.warn(&stored.warnings, out);
            let mut text = format!("{name} is stored as version {}", stored.template.version);
            if let Some(kept @ 1..) = stored.template.kept_keys {
                text +=
                    &format!("; `holdfast templates roll {name}` restarts its {}", count(kept, "kept key"));
            }
            out.result(&stored, &text)
        }
        TemplatesCommand::Deploy(args) => deploy::run(&client()?, access, args, out).await,
        TemplatesCommand::History { name } => history::list(&client()?, &name, out).await,
        TemplatesCommand::Diff { name, from, to } => history::diff(&client()?, &name, from, to, out).await,
        TemplatesCommand::Rollback(args) => deploy::roll_back(&client()?, args, out).await,
        TemplatesCommand::Retry(args) => retry::run(&client()?, args, out).await,
        TemplatesCommand::List { limit } => {
            let client = client()?;
            let templates = client.templates(listing::page_rows(limit.rows));
            let templates = listing::collect(templates, limit.rows, out).await?;
            listing::print(&templates, out, "no templates", row)
        }
        TemplatesCommand::Show { name } => {
            let template = client()?.template(&name).await?;
            if out.json {
                return out.json(&template);
            }
            out.note(&format!("{name}, version {}:", template.version));
            out.json(&template.spawn_config)
        }
        TemplatesCommand::Delete { name, yes } => {
            let client = client()?;
            if !yes {
                risks::confirm_deletion(&client, &name, out).await?;
            }
            client.delete_template(&name).await?;
            out.result(&json!({ "name": name }), &format!("{name} is deleted"))
        }
        TemplatesCommand::Roll(args) => roll::run(&client()?, args, out).await,
    }
}

fn row(template: &TemplateInfo) -> Vec<Cell> {
    let config = TemplateConfig::of_shown(&template.spawn_config);
    vec![
        Cell::Left("NAME", template.name.clone()),
        Cell::Right("VERSION", template.version.to_string()),
        Cell::Right("KEPT KEYS", or_dash(template.kept_keys)),
        Cell::Left("CLUSTER", config.spawn.cluster.unwrap_or_default()),
        Cell::Maybe("KEY DOMAIN", config.key_domain.unwrap_or_default()),
    ]
}
