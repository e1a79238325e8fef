//! The machines of `holdfast init` and `holdfast join`. [`holdfast_joining`] shows the steps of a join.

pub mod admin;
pub mod join;
pub mod own;

use crate::app::App;
use crate::error::Failure;
use crate::files::confirmed::accept_loss;
use crate::health::machines::runs;
use crate::http::caller::Caller;
use crate::http::responses::scan;
use crate::routes::access::change;
use crate::routes::cluster::members::{ORDER_DEADLINE, explained};
use holdfast_api::ApiErrorKind;
use holdfast_api::machines::{API_PORT, JoinTokenInfo};
use holdfast_joining::AuthorityDir;
use holdfast_raft_store::{MemberChange, MemberStatus};
use holdfast_state::backends::DroneReads;
use holdfast_state::log::Command;
use holdfast_state::machines::{JoinTokenRecord, MachineCommand, MachineRecord};
use std::path::Path;

const NO_AUTHORITY: &str =
    "`ChangeUnsafe`: this controller was not set up by `holdfast init` or `holdfast join`.";

/// Returns the digest of the join token or machine token that authenticated the request.
fn digest_of(caller: &Caller) -> Result<String, Failure> {
    let digest = caller.machine.as_ref().map(|machine| machine.digest.clone());
    digest.ok_or_else(|| Failure::forbidden("machines need controllers with --auth tokens"))
}

async fn authority(app: &App) -> Result<AuthorityDir, Failure> {
    in_authority_dir(app, |dir| {
        let authority = AuthorityDir::read(dir)?;
        authority.check_domains().map(|()| authority)
    })
    .await
}

async fn in_authority_dir<T: Send + 'static>(
    app: &App,
    work: impl FnOnce(&Path) -> Result<T, String> + Send + 'static,
) -> Result<T, Failure> {
    let Some(dir) = app.settings.authority_dir.clone() else {
        let message = "machines can join only a cluster that `holdfast init` has set up: this controller has no --authority-dir";
        return Err(Failure::new(ApiErrorKind::ChangeUnsafe, message));
    };
    scan(move || work(&dir).map_err(unusable)).await
}

/// Logs an unusable `--authority-dir`, and returns `NoLeader`, so that clients try another controller.
fn unusable(problem: String) -> Failure {
    tracing::error!("--authority-dir is not usable: {problem}");
    Failure::new(ApiErrorKind::NoLeader, format!("a controller's --authority-dir is not usable: {problem}"))
}

async fn propose(app: &App, command: MachineCommand) -> Result<u64, Failure> {
    change(app, Command::Machine(Box::new(command))).await
}

fn token_info(token: JoinTokenRecord, now_ms: u64) -> JoinTokenInfo {
    let JoinTokenRecord { name, roles, controllers_left, expires_at_ms } = token;
    JoinTokenInfo { name, roles, controllers_left, expires_in_ms: expires_at_ms.saturating_sub(now_ms) }
}

/// Returns the member's URL. If the member has been down since this controller started, guesses it from the
/// peer address and the default port.
fn member_url(member: &MemberStatus) -> String {
    let host = member.peer_addr.rsplit_once(':').map_or("", |(host, _)| host);
    member.url.clone().unwrap_or_else(|| format!("https://{host}:{API_PORT}"))
}

fn controller_urls(members: &[MemberStatus]) -> Vec<String> {
    members.iter().map(member_url).collect()
}

struct Removal {
    accepts_loss: bool,
    is_stolen: bool,
}

/// Removes a machine. Removes its Raft member first, so that a retry still finds the machine and can finish.
async fn remove(app: &App, digest: String, machine: &MachineRecord, how: Removal) -> Result<(), Failure> {
    if let Some(member) = app.store.status().members.iter().find(|member| runs(machine, member)) {
        if how.accepts_loss {
            accept_loss(app, member.id).await?;
        }
        let removed = app.store.change_members(MemberChange::Remove { id: member.id }, ORDER_DEADLINE).await;
        removed.map_err(|error| explained(app, error))?;
    }
    // Drain the machine's drone, so that it is not reported as missing. Rejoining under its name undoes this.
    if let Some(drone) = machine.drone()
        && app.store.local().view.drone_by_name(&machine.cluster, &drone)?.is_some_and(|(_, it)| !it.draining)
    {
        change(
            app,
            Command::Drain { cluster: machine.cluster.clone(), drone, draining: true, deadline_in_ms: None },
        )
        .await?;
    }
    let command =
        if how.is_stolen { MachineCommand::Remove { digest } } else { MachineCommand::Retire { digest } };
    propose(app, command).await.map(drop)
}
