//! The cluster's choice to isolate backends, as a machine's drone gets it.

use super::checks::drone_guarantees;
use super::settings_files::{variables, with_variables};
use holdfast_api::FieldError;
use holdfast_api::machines::IsolationSettings;
use std::collections::BTreeMap;
use std::net::IpAddr;

const ISOLATE_VARIABLE: &str = "HOLDFAST_ISOLATE_BACKENDS";
const INBOUND_VARIABLE: &str = "HOLDFAST_ALLOW_INBOUND";

/// Reads one value of `--allow-inbound`.
pub(crate) fn network(text: &str) -> Result<String, FieldError> {
    let read = || {
        let mut parts = text.trim().splitn(2, '/');
        let address: IpAddr = parts.next()?.parse().ok()?;
        let bits_max: u8 = if address.is_ipv4() { 32 } else { 128 };
        let bits = parts.next().map_or(Ok(bits_max), str::parse).ok()?;
        (bits <= bits_max).then(|| format!("{address}/{bits}"))
    };
    read().ok_or_else(|| {
        let problem = format!("must list IP addresses or ranges such as 10.0.0.0/8, got {text:?}");
        FieldError::new("allow-inbound", problem)
    })
}

/// Why a drone with `--isolate-backends` would refuse to start on this machine.
pub(crate) async fn problem() -> Option<String> {
    let found = drone_guarantees().await.map(|all| all.into_iter().find(|it| it.what == "isolation"));
    let why = match found {
        Ok(Some(guarantee)) if guarantee.is_good => return None,
        Ok(Some(guarantee)) => guarantee.says,
        Ok(None) => "holdfast-drone is an earlier version".to_owned(),
        Err(why) => why,
    };
    Some(format!("this machine's drone cannot run with --isolate-backends: {why}"))
}

/// Returns the text of a drone's settings with `isolation` in place of what they say about it.
pub(super) fn with_isolation(text: &str, isolation: &IsolationSettings) -> String {
    let mut new = BTreeMap::new();
    if isolation.is_on {
        new.insert(ISOLATE_VARIABLE.to_owned(), "true".to_owned());
    }
    // Backends that are still isolated need it after isolation is turned off.
    if !isolation.allow_inbound.is_empty() {
        new.insert(INBOUND_VARIABLE.to_owned(), isolation.allow_inbound.join(","));
    }
    let is_replaced = |name: &String| name == ISOLATE_VARIABLE || name == INBOUND_VARIABLE;
    let kept: String =
        text.split_inclusive('\n').filter(|line| !variables(line).keys().any(is_replaced)).collect();
    with_variables(&kept, &new)
}
