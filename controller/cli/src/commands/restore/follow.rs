//! `holdfast restore --join`: adds a surviving controller, with its replica of the files, to the new cluster.

use super::args::NewCluster;
use super::this_machine::ThisMachine;
use super::{left_behind, unfinished};
use crate::commands::cluster::{retry_if_changing, wait_for_vote};
use crate::common::{CliError, every};
use crate::machine::checks::refused;
use crate::machine::install::POLL;
use crate::machine::plain;
use backon::Retryable;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::SetMember;
use holdfast_api::machines::API_PORT;
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

const VOTE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

pub(super) async fn run(here: &ThisMachine, NewCluster { id, address }: &NewCluster) -> Result<(), CliError> {
    let client = here.admin(format!("https://{}", SocketAddr::new(*address, API_PORT)))?;
    let cluster = client.get_cluster().await.map_err(|error| match error.kind() {
        Some(ApiErrorKind::Unauthorized) => refused(
            "the restored cluster does not know this machine: it was given up as lost, or has joined after \
             the backup. Run `holdfast leave --force`, which sets its data aside, and join again",
        ),
        _ => refused(plain(error.into()).to_string()),
    })?;
    if cluster.cluster_id.as_ref() != Some(id) {
        return Err(refused(format!(
            "the controller at {address} is not of cluster {id}; use the command that `holdfast restore` has printed last"
        )));
    }
    let change = SetMember { id: None, peer_addr: here.machine.peer_addr() };
    let is_member = cluster.members.iter().any(|member| member.peer_addr == change.peer_addr);
    if !is_member {
        here.stop_controller().await.map_err(unfinished)?;
        left_behind::get_consent(here, &client).await?;
    }
    let join = async {
        if !is_member {
            here.set_controller_aside()?;
        }
        here.start().await?;
        let added = (|| retry_if_changing(&client, || client.set_member(&change)))
            .retry(every(POLL, Duration::from_millis(client.options().deadline_ms)))
            // Retry, since a joining controller briefly closes its peer port after asking to be admitted.
            .when(|error| error.kind() == Some(ApiErrorKind::InvalidRequest))
            .await?;
        wait_for_vote(&client, &change, added.id, Instant::now() + VOTE_TIMEOUT).await.map(|()| added.id)
    };
    let member = join.await.map_err(unfinished)?;
    let name = &here.machine.name;
    let text =
        format!("{name} is member {member} of the restored cluster. The restore goes on at {address}.");
    here.out.result(&json!({"cluster_id": id, "member": member}), &text)
}
