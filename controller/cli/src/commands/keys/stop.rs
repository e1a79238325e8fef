use crate::common::format::clean;
use crate::common::{CliError, KeyArgs, Out, progress};
use holdfast_client::Client;
use serde_json::json;

pub(crate) async fn run(client: &Client, of: &KeyArgs, out: &Out) -> Result<(), CliError> {
    let KeyArgs { name, namespace } = of;
    let doing = format!("waiting for the holder of {of} to end");
    let stopped = progress::until(&doing, client.stop_key(name, namespace)).await?;
    let text = match &stopped {
        Some(stopped) => {
            let who = stopped.holder.as_ref().or(stopped.backend.as_ref()).map_or("", String::as_str);
            format!("{} no longer holds {of}; its token was {}", clean(who), stopped.token)
        }
        None => format!("{of} is free"),
    };
    out.result(&json!({ "name": name, "namespace": namespace, "stopped": stopped }), &text)
}
