//! `--join`: a controller that is not a member yet asks a running cluster to add it, until it is a member.
//!
//! The request is idempotent, since the cluster identifies the process by its disk.

use crate::settings::config::Settings;
use holdfast_api::backoff::{Backoff, jittered};
use holdfast_api::http::SetMember;
use holdfast_client::{Client, RequestOptions};

const BACKOFF: Backoff = Backoff::from_ms(200, 5_000);
/// Timeout of one join request, including retries.
const REQUEST_MS: u64 = 12_000;

async fn ask(client: &Client, request: &SetMember, settings: &Settings) -> Result<u64, String> {
    if settings.expected.lease.is_some() {
        let cluster = client.get_cluster().await.map_err(|error| error.to_string())?;
        settings.expected.check_lease(cluster.lease).map_err(|error| error.to_string())?;
    }
    let added = client.set_member(request).await.map_err(|error| error.to_string())?;
    // Fail if nothing was added because `--id` is already a member's id. That member is not this controller,
    // which would have stopped asking to join once it was added. So it must have another data directory.
    if request.id.is_some() && !added.updated {
        return Err(format!(
            "member {} exists: if its disk was replaced, remove it, and give a new --id or none",
            added.id
        ));
    }
    Ok(added.id)
}

/// Retries `--join` forever, if it is set. The caller drops the future once this controller is a member.
pub async fn ask_until_admitted(settings: &Settings) {
    let tls = match &settings.controllers_tls {
        Some(tls) if !settings.join.is_empty() => tls,
        _ => return std::future::pending().await,
    };
    let client = match Client::with_tls(&settings.join, tls) {
        Ok(client) => client.with_options(RequestOptions {
            deadline_ms: REQUEST_MS,
            all_unreachable_ms: 0,
            attempt_ms: REQUEST_MS,
            ..RequestOptions::default()
        }),
        Err(error) => {
            tracing::error!(%error, "--join is not usable; this controller waits for an operator");
            return std::future::pending().await;
        }
    };
    let request = SetMember { id: settings.expected.id, peer_addr: settings.advertise_peer.clone() };
    let mut backoff = BACKOFF;
    loop {
        match ask(&client, &request, settings).await {
            Ok(id) => tracing::info!(id, "the cluster has added this controller"),
            Err(error) => {
                tracing::warn!(%error, "--join: the cluster has not added this controller; trying again")
            }
        }
        tokio::time::sleep(jittered(backoff.next_pause(), rand::random())).await;
    }
}
