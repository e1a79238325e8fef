//! `holdfast templates`.

use crate::error::CliError;
use crate::format::count;
use crate::listing::{self, Limit};
use crate::output::{Column, Out};
use crate::roll::{self, RollArgs};
use clap::Subcommand;
use holdfast_client::Client;
use holdfast_client::api::limits::BODY_BYTES_MAX;
use holdfast_client::api::templates::TemplateInfo;
use holdfast_client::api::written::read_text;
use serde_json::{Map, Value, json};
use std::fs::File;
use std::path::{Path, PathBuf};

const COLUMNS: [Column; 5] = [
    Column::Left("NAME"),
    Column::Right("VERSION"),
    Column::Right("KEPT KEYS"),
    Column::Left("CLUSTER"),
    Column::Maybe("KEY DOMAIN"),
];

#[derive(Debug, Subcommand)]
pub(crate) enum TemplatesCommand {
    /// Store a template, or its next version; running backends keep theirs
    #[command(after_help = r#"Example:
  echo '{"executable": {"image": "notes:7"}, "max_idle_seconds": 600}' | holdfast templates put notes -"#)]
    Put {
        /// Name of the template
        name: String,
        /// JSON file with a spawn_config, which may also have a key_domain; - for standard input
        file: PathBuf,
    },
    /// List the templates
    List {
        #[command(flatten)]
        limit: Limit,
    },
    /// Print a template in the form that put reads; only administrators see the values of env and credentials
    Show {
        /// Name of the template
        name: String,
    },
    /// Delete a template that no kept key names. Its key URLs stop working; its backends keep running
    Delete {
        /// Name of the template
        name: String,
    },
    /// Restart the kept keys that run older versions, one by one; stops if the newest version fails
    Roll(RollArgs),
}

pub(crate) async fn run(client: &Client, command: TemplatesCommand, out: &Out) -> Result<(), CliError> {
    match command {
        TemplatesCommand::Put { name, file } => {
            let stored = client.put_template(&name, &read(&file)?).await?;
            let mut text = format!("{name} is stored as version {}", stored.version);
            if let Some(kept @ 1..) = stored.kept_keys {
                text +=
                    &format!("; `holdfast templates roll {name}` restarts its {}", count(kept, "kept key"));
            }
            out.result(&stored, &text)
        }
        TemplatesCommand::List { limit } => {
            let templates = client.templates(listing::page_rows(limit.rows));
            let templates = listing::collect(templates, limit.rows, out).await?;
            listing::print(&templates, out, "no templates", &COLUMNS, row)
        }
        TemplatesCommand::Show { name } => {
            let template = client.template(&name).await?;
            if out.json {
                return out.json(&template);
            }
            out.note(&format!("{name}, version {}:", template.version));
            out.json(&template.spawn_config)
        }
        TemplatesCommand::Delete { name } => {
            client.delete_template(&name).await?;
            out.result(&json!({ "name": name }), &format!("{name} is deleted"))
        }
        TemplatesCommand::Roll(args) => roll::run(client, args, out).await,
    }
}

fn read(path: &Path) -> Result<Map<String, Value>, CliError> {
    let bytes_max = BODY_BYTES_MAX as u64;
    let (source, text) = match path.to_str() {
        Some("-") => ("standard input".into(), read_text(std::io::stdin(), bytes_max)),
        _ => (path.to_string_lossy(), File::open(path).and_then(|file| read_text(file, bytes_max))),
    };
    let text = text.map_err(|error| CliError::Usage(format!("{source}: {error}")))?;
    serde_json::from_str(&text)
        .map_err(|error| CliError::Usage(format!("{source} is not a JSON object: {error}")))
}

fn row(template: &TemplateInfo) -> Vec<String> {
    let field = |name: &str| template.spawn_config[name].as_str().unwrap_or_default().to_owned();
    vec![
        template.name.clone(),
        template.version.to_string(),
        template.kept_keys.map_or_else(|| "-".to_owned(), |kept| kept.to_string()),
        field("cluster"),
        field("key_domain"),
    ]
}
