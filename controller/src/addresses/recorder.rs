//! Keeps the addresses of this controller and of its proxies in the replicated state.

use crate::fleet::connected_proxies::ConnectedProxies;
use crate::fleet::proxy_sighting::{OwnMachine, ProxySighting};
use crate::proposals::Proposer;
use holdfast_api::network::is_public;
use holdfast_link::interfaces;
use holdfast_raft_store::{ReadPoint, Store};
use holdfast_state::log::Command;
use holdfast_state::proxies::{PROXY_ADDRESSES_MARGIN_MS, ProxyReads};
use holdfast_tables::StateError;
use std::collections::BTreeSet;
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// How often the addresses are reconciled with the state. A new proxy also triggers it.
const INTERVAL: Duration = Duration::from_secs(5);
/// How often to check whether the cluster has its first drone or proxy.
const UNUSED_INTERVAL: Duration = Duration::from_millis(500);
/// Age at which a connected proxy's addresses are recorded again in the replicated state.
const REFRESH_MS: u64 = PROXY_ADDRESSES_MARGIN_MS / 4;

pub async fn keep_recording(store: Store, proposer: Proposer, proxies: ConnectedProxies) {
    while !is_needed(&store, &proxies).unwrap_or(false) {
        let _ = tokio::time::timeout(UNUSED_INTERVAL, proxies.sighted()).await;
    }
    loop {
        if let Err(error) = record(store.clone(), &proposer, proxies.sightings()).await {
            tracing::warn!(%error, "the addresses of this controller and its proxies were not recorded");
        }
        let _ = tokio::time::timeout(INTERVAL, proxies.sighted()).await;
    }
}

/// Returns true once a drone or proxy has connected. A cluster with only locks needs no addresses.
fn is_needed(store: &Store, proxies: &ConnectedProxies) -> Result<bool, StateError> {
    let view = store.local().view;
    Ok(view.progress()?.last_drone_id > 0 || !proxies.sightings().is_empty())
}

async fn record(
    store: Store,
    proposer: &Proposer,
    sightings: Vec<ProxySighting>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let due = tokio::task::spawn_blocking(move || due_command(&store, &sightings)).await??;
    if let Some(command) = due {
        proposer.propose_until_known(&command).await?;
    }
    Ok(())
}

/// Returns the command that records changed addresses. `None` without a change, or on a non-member.
fn due_command(store: &Store, sightings: &[ProxySighting]) -> Result<Option<Command>, StateError> {
    let controller = store.id();
    let Some(member) = store.status().members.into_iter().find(|member| member.id == controller) else {
        return Ok(None);
    };
    let advertised = member.peer_addr.parse().ok().map(|address: SocketAddr| address.ip());
    let machine = OwnMachine { interfaces: interfaces::addresses(), advertised };
    let own: BTreeSet<IpAddr> =
        machine.interfaces.iter().copied().filter(|address| is_public(*address)).collect();
    let proxies: BTreeSet<_> = sightings.iter().map(|sighting| sighting.locate(&machine)).collect();
    let ReadPoint { view, now_ms, .. } = store.local();
    let mut recorded = view.addresses(now_ms)?;
    recorded.proxies.retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < REFRESH_MS);
    let is_current = recorded.controllers.remove(&controller).unwrap_or_default() == own
        && proxies.iter().all(|proxy| recorded.proxies.contains_key(proxy));
    Ok((!is_current).then_some(Command::Addresses { controller, own, proxies }))
}
