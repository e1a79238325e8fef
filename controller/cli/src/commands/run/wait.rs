//! Waiting for a held key, shared by `run` and `lock acquire`.

use crate::common::format::{clean, key};
use crate::common::{ANY_MS, Out, advice_if_unreachable};
use clap::Args;
use holdfast_api::FieldError;
use holdfast_api::lease::parse_duration_ms;
use holdfast_client::{Client, ClientError};
use holdfast_settings::duration_ms;
use std::io::IsTerminal;
use std::time::Duration;
use tokio::time::sleep;

/// How long to wait for the key before checking that a controller is reachable.
const CHECK_WAIT_AFTER: Duration = Duration::from_secs(1);
const HOLDER_EVERY: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct KeyWaitArgs {
    /// Wait while another holds the key: without a limit, or for at most DURATION
    #[arg(long = "wait", value_name = "DURATION", num_args = 0..=1, default_missing_value = "true", value_parser = wait_ms)]
    wait_ms: Option<u64>,
    /// The same as --wait DURATION, and takes precedence over it
    #[arg(long = "wait-timeout", value_name = "DURATION", value_parser = duration_ms("wait-timeout", ANY_MS))]
    wait_timeout_ms: Option<u64>,
}

impl KeyWaitArgs {
    /// Returns how long to wait for the key; `u64::MAX` means forever.
    pub(crate) fn ms(&self) -> u64 {
        self.wait_timeout_ms.or(self.wait_ms).unwrap_or(0)
    }

    /// Warns if no controller responds: a wait continues through any outage, so a wrong URL or CA would otherwise look like a
    /// healthy standby. On a terminal it also names each holder.
    pub(crate) async fn report(&self, client: &Client, namespace: &str, name: &str, out: &Out) -> ! {
        if self.ms() > 0 {
            sleep(CHECK_WAIT_AFTER).await;
            if let Err(error @ ClientError::Unreachable { .. }) = client.status().await {
                out.note(&format!("holdfast: still waiting, but {error}; {}", advice_if_unreachable()));
            }
            if std::io::stderr().is_terminal() {
                name_holders(client, namespace, name, out).await;
            }
        }
        std::future::pending().await
    }
}

async fn name_holders(client: &Client, namespace: &str, name: &str, out: &Out) -> ! {
    let mut named_token = None;
    loop {
        if let Ok(info) = client.get_key(name, namespace).await
            // Skip a very recent holder: it may be this program, whose acquire call has not returned yet.
            && let now_ms = info.expires_at.saturating_add_signed(-info.expires_in_ms)
            && Duration::from_millis(now_ms.saturating_sub(info.acquired_at)) >= CHECK_WAIT_AFTER
            && named_token.replace(info.token) != Some(info.token)
        {
            let holder = clean(info.holder.as_ref().unwrap_or(&info.backend));
            out.note(&format!("holdfast: waiting for {}, which is held by {holder}", key(namespace, name)));
        }
        sleep(HOLDER_EVERY).await;
    }
}

/// Parses `--wait`: a duration or, as an environment variable or setting may give, a boolean.
fn wait_ms(text: &str) -> Result<u64, FieldError> {
    match text.to_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Ok(u64::MAX),
        "false" | "f" | "no" | "n" | "off" | "0" => Ok(0),
        _ => parse_duration_ms("wait", text),
    }
}
