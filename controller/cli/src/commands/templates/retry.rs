use crate::common::format::{count, named};
use crate::common::{CliError, Out, failed};
use crate::rollout::{Restarter, StartTimeout};
use holdfast_api::KeyConfig;
use holdfast_client::Client;
use serde_json::json;

#[derive(Debug, clap::Args)]
pub(crate) struct RetryArgs {
    /// Name of the template
    name: String,
    /// Try only this key
    #[arg(long)]
    key: Option<String>,
    /// Namespace of --key
    #[arg(long, default_value = "", hide_default_value = true, requires = "key")]
    namespace: String,
    #[command(flatten)]
    timeout: StartTimeout,
}

pub(crate) async fn run(client: &Client, args: RetryArgs, out: &Out) -> Result<(), CliError> {
    let RetryArgs { name, key, namespace, timeout } = args;
    let history = client.template_versions(&name).await?;
    let version = history.current;
    let restarter = Restarter::new(client, &name, timeout.timeout_ms, out);
    let keys = match key {
        None => history.pinned_keys.clone(),
        Some(key) => {
            let key = KeyConfig { name: key, namespace, tag: String::new() };
            let not_pinned = || {
                let key = named(&key);
                failed!(
                    "{key} is not pinned to another version; `holdfast templates history {name}` lists the keys that are"
                )
            };
            vec![restarter.pin_of(&key).await?.ok_or_else(not_pinned)?]
        }
    };
    let failures = restarter.unpin_all(&history, &keys).await?;
    let report = restarter.pinned_report().await;
    let moved = keys.len() - failures.len();
    let text = match keys.len() {
        0 => format!("no key of {name} is pinned to another version than {version}"),
        _ => format!("{} moved to version {version} of {name}", count(moved as u64, "key")),
    };
    if failures.is_empty() {
        return out.result(&json!({ "name": name, "version": version, "moved": moved }), &(text + &report));
    }
    Err(failed!("{text}\n{}{report}", failures.join("\n")))
}
