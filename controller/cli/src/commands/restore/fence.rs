//! Checks that no controller of the old cluster runs. It could renew leases beyond the quarantine, the time
//! for which the new cluster grants no key.

use crate::common::{CliError, failed};
use futures::future::join_all;
use holdfast_api::machines::{API_PORT, PEER_PORT};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ControllerProbe {
    Unreachable,
    /// The machine refuses the connection, so no controller runs on it.
    Stopped,
    Running,
}

/// Checks whether a controller runs at `address`. Only opens TCP connections, so that a hung controller, or
/// one with an expired certificate, also counts as running.
pub(super) async fn probe(address: IpAddr) -> ControllerProbe {
    let connect = async |port| {
        let to = SocketAddr::new(address, port);
        match timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(to)).await {
            Ok(Ok(_)) => ControllerProbe::Running,
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => ControllerProbe::Stopped,
            _ => ControllerProbe::Unreachable,
        }
    };
    let (api, peer) = tokio::join!(connect(API_PORT), connect(PEER_PORT));
    api.max(peer)
}

/// Returns the machines that cannot be reached. Fails if a controller runs on any of the others.
pub(super) async fn check(controllers: &BTreeSet<IpAddr>) -> Result<BTreeSet<IpAddr>, CliError> {
    let probed = join_all(controllers.iter().map(async |address| (*address, probe(*address).await))).await;
    let those = |wanted| BTreeSet::from_iter(probed.iter().filter(|it| it.1 == wanted).map(|it| it.0));
    let running = those(ControllerProbe::Running);
    if running.is_empty() {
        return Ok(those(ControllerProbe::Unreachable));
    }
    Err(failed!(
        "a controller of the old cluster responds at {}, and could keep backends alive beside the new cluster's. \
         Run `systemctl disable --now holdfast-controller@1` there first. If `holdfast restore` has already \
         begun there, run the command that it prints instead",
        listed(&running)
    ))
}

/// Extracts the IP addresses from URLs or peer addresses, omitting this machine's `own`.
pub(super) fn others<'a>(texts: impl Iterator<Item = &'a str>, own: IpAddr) -> BTreeSet<IpAddr> {
    let parse = |text: &str| text.trim_start_matches("https://").trim_end_matches('/').parse::<SocketAddr>();
    texts.flat_map(parse).map(|address| address.ip()).filter(|address| *address != own).collect()
}

pub(super) fn listed(addresses: &BTreeSet<IpAddr>) -> String {
    Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(", ")
}
