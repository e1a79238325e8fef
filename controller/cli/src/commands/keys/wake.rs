use crate::common::format::clean;
use crate::common::{CliError, KeyArgs, Out, usage};
use holdfast_api::alarms::{AlarmTime, IN_SECONDS_MAX, WakeKey};
use holdfast_client::Client;
use holdfast_settings::duration_ms;
use serde_json::json;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A key has one alarm, so this replaces an earlier one. From the alarm's time on, the key is kept until its backend moves or deletes
the alarm, or was started after that time and exits with 0. `holdfast keys alarm` shows the alarm.

Example:
  holdfast keys wake agent-7 --template agent --in 10m")]
pub(crate) struct WakeArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Template to start; its "allow" must include "alarm"
    #[arg(long, value_name = "NAME")]
    template: Option<String>,
    /// Start the key after this long; 0 means now
    #[arg(long = "in", value_name = "DURATION", value_parser = duration_ms("in", 0..=(IN_SECONDS_MAX as u64) * 1_000))]
    in_ms: Option<u64>,
    /// Start the key at this time, in RFC 3339 with an offset, such as 2027-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = |at: &str| AlarmTime::at(at).resolve(0).map(|_| at.to_owned()))]
    at: Option<String>,
    /// Tag with which the key is acquired
    #[arg(long, default_value = "", hide_default_value = true)]
    tag: String,
    /// Delete the key's alarm; a running backend keeps running
    #[arg(long, conflicts_with_all = ["template", "in_ms", "at", "tag"])]
    cancel: bool,
}

pub(crate) async fn run(client: &Client, args: WakeArgs, out: &Out) -> Result<(), CliError> {
    let WakeArgs { key: of, template, in_ms, at, tag, cancel } = args;
    if cancel {
        let updated = client.cancel_alarm(&of.name, &of.namespace).await?;
        let text = if updated { "no longer has an alarm" } else { "had no alarm" };
        let result = json!({ "name": of.name, "namespace": of.namespace, "updated": updated });
        return out.result(&result, &format!("{of} {text}"));
    }
    let (template, time) = match (template, in_ms, at) {
        (Some(template), Some(ms), None) => (template, AlarmTime::in_seconds(ms as f64 / 1_000.0)),
        (Some(template), None, Some(at)) => (template, AlarmTime::at(at)),
        _ => {
            return Err(usage!("give --template with either --in or --at, or give --cancel"));
        }
    };
    let request = WakeKey::new(&of.name, template, time).with_namespace(&of.namespace).with_tag(tag);
    let alarm = client.wake_key(&request).await?;
    let template = clean(&alarm.template);
    let at = clean(&alarm.at);
    let then = "it is then kept until its backend moves or deletes the alarm, or exits with 0";
    out.result(&alarm, &format!("{of} starts from {template} at {at}; {then}"))
}

pub(crate) async fn show(client: &Client, of: &KeyArgs, out: &Out) -> Result<(), CliError> {
    let alarm = client.key_status(&of.name, &of.namespace).await?.alarm;
    let text = match &alarm {
        Some(alarm) if alarm.awaits_save => format!(
            "has ended its alarm of {} for {}, which comes back if its files are lost before they are saved",
            clean(&alarm.at),
            clean(&alarm.template)
        ),
        Some(alarm) => {
            let verb = if alarm.due { "has been due since" } else { "is due at" };
            format!("has an alarm for {} that {verb} {}", clean(&alarm.template), clean(&alarm.at))
        }
        None => "has no alarm".to_owned(),
    };
    out.result(&json!({ "alarm": alarm }), &format!("{of} {text}"))
}
