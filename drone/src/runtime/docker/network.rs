//! The network of `--isolate-containers`: a bridge on which the engine drops all traffic between containers.
//!
//! All drones of an engine share it, and like the default bridge it stays when they exit. With its default address pools
//! an engine has room for only about 30 networks, so there cannot be one per container or tenant.

use super::engine::is_not_found;
use bollard::Docker;
use bollard::errors::Error as EngineError;
use bollard::models::NetworkCreateRequest;
use std::collections::HashMap;
use tokio::sync::Mutex;

pub(super) const ISOLATED: &str = "holdfast-isolated";
/// Gives the bridge a constant interface name, which operators' firewall rules can refer to. The name also
/// keeps an old engine from creating the network twice.
const INTERFACE: (&str, &str) = ("com.docker.network.bridge.name", "holdfast0");
const NO_PEERS: (&str, &str) = ("com.docker.network.bridge.enable_icc", "false");
const MTU: &str = "com.docker.network.driver.mtu";

/// Creates the network if it is missing. Returns false if it exists but does not isolate containers.
pub(super) async fn ensure_isolated(docker: &Docker) -> Result<bool, EngineError> {
    static CREATING: Mutex<()> = Mutex::const_new(());
    if let Some(isolates) = isolates(docker).await? {
        return Ok(isolates);
    }
    let _creating = CREATING.lock().await;
    if let Some(isolates) = isolates(docker).await? {
        return Ok(isolates);
    }
    let mut options = HashMap::from([INTERFACE, NO_PEERS].map(|(name, value)| (name.into(), value.into())));
    // Copy the default bridge's MTU, since the engine applies its `--mtu` only there.
    options.extend(options_of(docker, "bridge").await?.and_then(|mut default| default.remove_entry(MTU)));
    let network = NetworkCreateRequest {
        name: ISOLATED.to_owned(),
        driver: Some("bridge".to_owned()),
        // Disable IPv6, which engines before version 27 do not filter.
        enable_ipv6: Some(false),
        options: Some(options),
        ..NetworkCreateRequest::default()
    };
    match docker.create_network(network).await {
        Ok(_) => Ok(true),
        // Another drone may have created the network concurrently.
        Err(e) => isolates(docker).await?.ok_or(e),
    }
}

async fn isolates(docker: &Docker) -> Result<Option<bool>, EngineError> {
    let options = options_of(docker, ISOLATED).await?;
    Ok(options.map(|options| options.get(NO_PEERS.0).is_some_and(|value| value == NO_PEERS.1)))
}

pub(super) async fn options_of(
    docker: &Docker,
    network: &str,
) -> Result<Option<HashMap<String, String>>, EngineError> {
    match docker.inspect_network(network, None).await {
        Ok(network) => Ok(Some(network.options.unwrap_or_default())),
        Err(e) if is_not_found(&e) => Ok(None),
        Err(e) => Err(e),
    }
}
