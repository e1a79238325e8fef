//! The checks before backends are isolated.

use super::checks::drone_guarantees;
use holdfast_api::FieldError;
use std::net::IpAddr;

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
        Ok(None) => "holdfast-drone has not checked isolation".to_owned(),
        Err(why) => why,
    };
    Some(format!("this machine's drone cannot run with --isolate-backends: {why}"))
}
