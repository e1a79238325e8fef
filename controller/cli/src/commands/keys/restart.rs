//! `holdfast keys restart`.

use crate::common::format::{cause, key, started_from};
use crate::common::{CliError, KeyArgs, Out, progress};
use crate::rollout::{Restarted, Restarter, StartTimeout};
use holdfast_api::ApiErrorKind::NotFound;
use holdfast_api::KeyConfig;
use holdfast_api::templates::TemplateConfig;
use holdfast_client::Client;

#[derive(Debug, clap::Args)]
pub(crate) struct RestartArgs {
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    timeout: StartTimeout,
}

pub(crate) async fn run(client: &Client, args: RestartArgs, out: &Out) -> Result<(), CliError> {
    let held = match client.get_key(&args.key.name, &args.key.namespace).await {
        Err(error) if error.kind() == Some(NotFound) => {
            let named = key(&args.key.namespace, &args.key.name);
            return Err(CliError::Failed(format!("{named} is not running: `holdfast keys show` says why")));
        }
        held => held?,
    };
    let named = key(&held.namespace, &held.name);
    let refused = |why: &str| CliError::Failed(format!("{named} is left as it is: {why}"));
    let template = held.template.ok_or_else(|| refused("its holder was not started from a template"))?;
    // Without its template it could not start again.
    if !TemplateConfig::of_shown(&client.template(&template).await?.spawn_config).serves(&held.namespace) {
        return Err(refused("its template no longer serves its namespace"));
    }
    let restarter = Restarter::new(client, &template, args.timeout.timeout_ms, out);
    let only = KeyConfig { name: held.name, namespace: held.namespace, tag: held.tag };
    let key = match restarter.survey(Some(&only), &[]).await?.pop() {
        Some(key) if held.allow_renew => key,
        _ => return Err(refused("it is suspended, or kept with another template")),
    };
    let spinner = progress::spinner(&format!("restarting {named}"));
    let restarted = restarter.restart(&key, 0).await?;
    drop(spinner);
    match restarted {
        Restarted::Works(new) => {
            let from = started_from(Some(&template), new.template_version);
            out.result(&new, &format!("{named} is restarted from {from}: {} is {}", new.id, new.status))
        }
        Restarted::Fails(ended) => {
            let output = restarter.output(&ended.id).await;
            Err(CliError::Failed(format!("{named} does not start: {}{output}", cause(&ended))))
        }
        Restarted::TimedOut(why) => Err(CliError::Failed(why)),
    }
}
