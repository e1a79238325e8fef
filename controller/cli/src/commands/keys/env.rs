use crate::commands::connect::spawn_args::read_env_file;
use crate::common::format::{clean, count};
use crate::common::{CliError, KeyArgs, Out, usage};
use futures::TryStreamExt;
use holdfast_api::key_settings::{ChangeKeyEnv, check_variable};
use holdfast_api::templates::TemplateConfig;
use holdfast_client::Client;
use serde_json::json;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A backend gets only the variables that its template lists in key_env. Without changes it prints the key's variables; only an \
administrator sees their values.

Example:
  holdfast keys env acme PLAN=pro --env-file acme-secrets.env --unset TRIAL")]
pub(crate) struct EnvArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Variables to set
    #[arg(value_name = "NAME=VALUE")]
    variables: Vec<String>,
    /// A .env file of variables to set; $NAME in it is not expanded. May be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Variable to remove. May be repeated
    #[arg(long, value_name = "NAME")]
    unset: Vec<String>,
}

pub(crate) async fn run(client: &Client, args: EnvArgs, out: &Out) -> Result<(), CliError> {
    let of = &args.key;
    if args.variables.is_empty() && args.env_file.is_empty() && args.unset.is_empty() {
        return show(client, of, out).await;
    }
    let mut request = ChangeKeyEnv::new(&of.name).with_namespace(&of.namespace);
    for path in &args.env_file {
        let variables = read_env_file(path, |name| check_variable("env", name).is_ok())?;
        request.env.extend(variables.into_iter().map(|(name, value)| (name, Some(value))));
    }
    for (given, number) in args.variables.iter().zip(1..) {
        // Do not quote the argument in the error, since it may be part of a secret.
        let wrong = || usage!("variable {number} is not NAME=VALUE; --unset NAME removes one");
        let (variable, value) = given.split_once('=').ok_or_else(wrong)?;
        request = request.set(variable, value);
    }
    request.env.extend(args.unset.into_iter().map(|variable| (variable, None)));
    let has_changed = client.change_key_env(&request).await?;
    warn_of_unlisted(client, &request, out).await;
    let text = format!(
        "changed {} of {of}; a running backend keeps the old ones until `holdfast keys restart`",
        count(request.env.len() as u64, "variable")
    );
    let text = if has_changed { text } else { format!("{of} has these settings already") };
    let changed = if has_changed { request.env.keys().collect() } else { Vec::new() };
    out.result(&json!({ "name": of.name, "namespace": of.namespace, "changed": changed }), &text)
}

async fn show(client: &Client, KeyArgs { name, namespace }: &KeyArgs, out: &Out) -> Result<(), CliError> {
    let found = client.key_env(name, namespace).await?;
    let line = |(variable, value): (&String, &Option<String>)| match value {
        Some(value) => format!("{variable}={}", clean(value)),
        None => format!("{variable} (hidden)"),
    };
    let lines: Vec<_> = found.env.iter().map(line).collect();
    out.result(&found, &if lines.is_empty() { "no variables".to_owned() } else { lines.join("\n") })
}

/// Warns of variables that no template lists in `key_env`, since a misspelt name would have no effect.
async fn warn_of_unlisted(client: &Client, request: &ChangeKeyEnv, out: &Out) {
    let Ok(templates) = client.templates(None).try_collect::<Vec<_>>().await else { return };
    let configs = templates.iter().map(|template| TemplateConfig::of_shown(&template.spawn_config));
    let listed: Vec<String> = configs
        .filter(|config| config.serves(&request.namespace))
        .flat_map(|config| config.key_env)
        .flatten()
        .collect();
    for (variable, value) in
        request.env.iter().filter(|(variable, value)| value.is_some() && !listed.contains(variable))
    {
        // Do not print a name that may be secret: a stray base64 line like `c2VjZA==` parses as a variable.
        let may_be_secret = matches!(value.as_deref(), Some("" | "=")) && !variable.contains('_');
        let variable = if may_be_secret { "one of the empty variables" } else { variable.as_str() };
        out.note(&format!("warning: no template has {variable} in its key_env, so no backend gets it yet"));
    }
}
