//! Converts the controllers' egress rules and address lists to the types of `holdfast-network`.

use holdfast_api::drone;
use holdfast_api::network::{Egress, EgressRule};
use holdfast_network::{ClusterAddresses, Destination, IpNet, Outbound};
use std::io;

pub(super) fn outbound(egress: Option<&Egress>) -> io::Result<Outbound> {
    match egress {
        None => Ok(Outbound::Internet(Vec::new())),
        Some(Egress::None) => Ok(Outbound::Nothing),
        Some(Egress::Also(rules)) => {
            rules.iter().map(destination).collect::<io::Result<_>>().map(Outbound::Internet)
        }
    }
}

fn destination(rule: &EgressRule) -> io::Result<Destination> {
    let network = IpNet::new(rule.address, rule.prefix_len)
        .map_err(|e| io::Error::other(format!("egress {}/{}: {e}", rule.address, rule.prefix_len)))?;
    Ok(Destination { network: network.trunc(), ports: rule.ports.clone() })
}

pub(super) fn cluster_addresses(list: &drone::ClusterAddresses) -> ClusterAddresses {
    ClusterAddresses {
        machines: list.machines.iter().copied().collect(),
        proxy_sources: list.proxy_sources.iter().copied().collect(),
        proxy_listeners: list.proxy_listeners.iter().copied().collect(),
    }
}
