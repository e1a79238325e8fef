use crate::common::format::{clean, key};
use crate::common::{CliError, KeyArgs, Out, progress};
use holdfast_client::Client;
use serde_json::json;

pub(crate) async fn run(client: &Client, of: &KeyArgs, out: &Out) -> Result<(), CliError> {
    let KeyArgs { name, namespace } = of;
    let named = key(namespace, name);
    let doing = format!("waiting for the holder of {named} to end");
    let stopped = progress::until(&doing, client.stop_key(name, namespace)).await?;
    let text = match &stopped {
        Some(stopped) => {
            let who = stopped.holder.as_ref().or(stopped.backend.as_ref()).map_or("", String::as_str);
            format!("{} no longer holds {named}; its token was {}", clean(who), stopped.token)
        }
        None => format!("{named} is free"),
    };
    out.result(&json!({ "name": name, "namespace": namespace, "stopped": stopped }), &text)
}
