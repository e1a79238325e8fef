//! The engine's network for `--isolate-backends`, which leads into the drone's router and nowhere else.
//!
//! ```text
//!   container ─macvlan─┐
//!   container ─macvlan─┴─ trunk ═veth═ router
//! ```
//!
//! In macvlan's mode `private`, the kernel passes no frame between containers, or from them to the machine.
//! So nothing depends on the engine's firewall rules, and a container's network works from the start.

use super::engine::is_not_found;
use crate::disk::data_id::boot_id;
use bollard::Docker;
use bollard::errors::Error as EngineError;
use bollard::models::{
    EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig, NetworkCreateRequest, NetworkDisconnectRequest,
};
use holdfast_network::{Attachment, Trunk};
use std::collections::HashMap;
use std::ffi::CString;
use std::io;
use tokio::sync::Mutex;

/// The label with the [`link_identity`] of the parent link that a network was created on. An engine that
/// started while that link was missing, as after a reboot, still lists the network but cannot use it.
const LINK_LABEL: &str = "io.holdfast.trunk";

/// Creates the macvlan network, named after its parent link, unless it exists for that same link instance.
pub(super) async fn ensure(docker: &Docker, trunk: &Trunk) -> Result<(), EngineError> {
    static CREATING: Mutex<()> = Mutex::const_new(());
    let _creating = CREATING.lock().await;
    let mut exists = false;
    for network in docker.list_networks(None).await? {
        let link = network.labels.and_then(|mut labels| labels.remove(LINK_LABEL));
        let (Some(id), Some(name), Some(link)) = (network.id, network.name, link) else { continue };
        if link_identity(&name)? == Some(link) {
            exists |= name == trunk.parent;
        } else if name == trunk.parent {
            remove(docker, &id).await.or_else(|e| if is_not_found(&e) { Ok(()) } else { Err(e) })?;
        } else {
            // This network's parent link is gone or was replaced, and its subnet may overlap ours, so remove
            // it. Ignore errors: the engine keeps a network that still has containers.
            let _ = docker.remove_network(&id).await;
        }
    }
    if !exists {
        let missing = || io::Error::other(format!("the link {} is missing", trunk.parent));
        let link = link_identity(&trunk.parent)?.ok_or_else(missing)?;
        docker.create_network(request(trunk, link)).await?;
    }
    Ok(())
}

/// Returns an id that distinguishes a link from earlier ones of the same name, or `None` if it is missing.
fn link_identity(name: &str) -> io::Result<Option<String>> {
    let name = CString::new(name)?;
    // SAFETY: `name` is NUL-terminated and outlives the call.
    match unsafe { libc::if_nametoindex(name.as_ptr()) } {
        0 => match io::Error::last_os_error() {
            e if e.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            e => Err(e),
        },
        index => Ok(Some(format!("{}/{index}", boot_id()?))),
    }
}

/// Removes a network whose link is gone. Its containers have lost their interfaces with that link.
async fn remove(docker: &Docker, network: &str) -> Result<(), EngineError> {
    let endpoints = docker.inspect_network(network, None).await?.containers.unwrap_or_default();
    for container in endpoints.into_values().filter_map(|endpoint| endpoint.name) {
        // Ignore errors: the container may have exited. If it is still attached, the removal below fails.
        let _ = docker
            .disconnect_network(network, NetworkDisconnectRequest { container, force: Some(true) })
            .await;
    }
    docker.remove_network(network).await
}

fn request(trunk: &Trunk, link: String) -> NetworkCreateRequest {
    let pool = |subnet, gateway| IpamConfig {
        subnet: Some(subnet),
        gateway: Some(gateway),
        ..IpamConfig::default()
    };
    let mut pools = vec![pool(trunk.subnet_v4.to_string(), trunk.gateway_v4.to_string())];
    pools.extend(trunk.ipv6.map(|(subnet, gateway)| pool(subnet.to_string(), gateway.to_string())));
    let options = [("parent", trunk.parent.as_str()), ("macvlan_mode", "private")];
    NetworkCreateRequest {
        name: trunk.parent.clone(),
        driver: Some("macvlan".to_owned()),
        enable_ipv6: Some(trunk.ipv6.is_some()),
        ipam: Some(Ipam { config: Some(pools), ..Ipam::default() }),
        options: Some(options.map(|(name, value)| (name.to_owned(), value.to_owned())).into()),
        labels: Some(HashMap::from([(LINK_LABEL.to_owned(), link)])),
        ..NetworkCreateRequest::default()
    }
}

/// Returns the endpoint settings with the addresses that the router expects of the container.
pub(super) fn endpoint(attachment: &Attachment) -> EndpointSettings {
    let [a, b, c, d] = attachment.ipv4.octets();
    EndpointSettings {
        // Engines before version 25 ignore this field, but derive the same MAC address from the IP address.
        mac_address: Some(format!("02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x}")),
        ipam_config: Some(EndpointIpamConfig {
            ipv4_address: Some(attachment.ipv4.to_string()),
            ipv6_address: attachment.ipv6.map(|address| address.to_string()),
            ..EndpointIpamConfig::default()
        }),
        ..EndpointSettings::default()
    }
}
