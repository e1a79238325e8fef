use crate::common::format::{cause, clean, started_from};
use crate::common::{CliError, KeyArgs, Out, failed, if_found, progress};
use crate::rollout::{Restarted, Restarter, StartTimeout};
use holdfast_api::http::BackendInfo;
use holdfast_api::templates::TemplateConfig;
use holdfast_api::{KeyConfig, TerminationReason};
use holdfast_client::Client;

#[derive(Debug, clap::Args)]
pub(crate) struct RestartArgs {
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    timeout: StartTimeout,
}

/// Returns the key's last backend if it was terminated by request, as after an interrupted restart.
async fn stopped_backend(client: &Client, of: &KeyArgs) -> Option<BackendInfo> {
    let status = client.key_status(&of.name, &of.namespace).await.ok()?;
    let last = status.backends.into_iter().max_by_key(|backend| backend.fencing_token);
    last.filter(|backend| backend.termination_reason == Some(TerminationReason::External))
}

pub(crate) async fn run(client: &Client, args: RestartArgs, out: &Out) -> Result<(), CliError> {
    let of = &args.key;
    let (only, template, may_renew) = match if_found(client.get_key(&of.name, &of.namespace).await)? {
        Some(held) => {
            let only = KeyConfig { name: held.name, namespace: held.namespace, tag: held.tag };
            (only, held.template, held.allow_renew)
        }
        None => {
            let Some(last) = stopped_backend(client, of).await else {
                return Err(failed!("{of} is not running: `holdfast keys show` says why"));
            };
            (last.key, last.template, true)
        }
    };
    let refused = |why: &str| failed!("{of} is left as it is: {why}");
    let template = template.ok_or_else(|| refused("its holder was not started from a template"))?;
    // Refuse if the template does not serve the namespace, since the key could not start again.
    if !TemplateConfig::of_shown(&client.template(&template).await?.spawn_config).serves(&only.namespace) {
        return Err(refused("its template no longer serves its namespace"));
    }
    let restarter = Restarter::new(client, &template, args.timeout.timeout_ms, out);
    let key = match restarter.survey(Some(&only), &[]).await?.pop() {
        Some(key) if may_renew => key,
        _ => return Err(refused("it is suspended, or kept with another template")),
    };
    match progress::until(&format!("restarting {of}"), restarter.restart(&key, 0)).await? {
        Restarted::Works(new) => {
            let from = started_from(Some(&template), new.template_version);
            let mut text = format!("{of} is restarted from {from}: {} is {}", new.id, new.status);
            if let Ok(Some(pin)) = restarter.pin_of(&only).await {
                text +=
                    &format!("\nIt {}; see `holdfast templates history {template}`", clean(&pin.describe()));
            }
            out.result(&new, &text)
        }
        Restarted::Fails(ended) => {
            let output = restarter.output(&ended.id).await;
            Err(failed!("{of} does not start: {}{output}", cause(&ended)))
        }
        Restarted::TimedOut(why) => Err(CliError::Failed(why)),
    }
}
