//! The routes that take a join token.

use super::{NO_AUTHORITY, authority, digest_of, member_url, propose, token_info};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::health::machines::runs;
use crate::http::args::Write;
use crate::http::caller::Caller;
use crate::http::operation::{Operation, Route};
use crate::http::responses::scan;
use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use holdfast_api::machine::{MachineRole, ProgramToken, roles_text};
use holdfast_api::machines::{
    ControllerAddresses, JoinCheck, JoinChecked, JoinRequest, JoinTerms, Joined, SEED_LENGTH, SharedSettings,
};
use holdfast_joining::{machine_token, program_token, token_digest};
use holdfast_state::certificates::CertificateReads;
use holdfast_state::entry::Refusal;
use holdfast_state::machines::{Join, MachineCommand, MachineReads};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Timeout for testing a joining machine's port. Clients give up a request after six seconds.
const PROBE_DEADLINE: Duration = Duration::from_secs(3);

/// Limits concurrent port probes, so that a join token cannot exhaust the controller's sockets.
static PROBES: Semaphore = Semaphore::const_new(32);

pub fn routes() -> Vec<Route> {
    let of_joiner = |operation: Operation| {
        operation
            .about("`holdfast join` calls it, with the last part of a join token as the bearer token.")
            .refuses(401, "`Unauthorized`: the join token is unknown, has expired, or was revoked.")
            .refuses(403, "`Forbidden`: the token does not allow these roles, or the name is taken.")
            .refuses(409, NO_AUTHORITY)
            .common(&[400, 500, 503])
    };
    vec![
        of_joiner(Operation::get("/machine/join", "getJoinTerms", "Get what a machine must know to join"))
            .answers::<JoinTerms>("The token's roles, and the members.")
            .serve_openly(terms),
        of_joiner(Operation::post("/machine/check", "checkJoin", "Check that a machine could join"))
            .body::<JoinCheck>()
            .answers::<JoinChecked>("It would be admitted. Nothing was changed.")
            .serve_openly(check),
        of_joiner(Operation::post("/machine/join", "join", "Admit a machine"))
            .body::<JoinRequest>()
            .answers::<Joined>(
                "Its tokens are valid from now on. A controller must still be added as a member.",
            )
            .serve_openly(join),
    ]
}

async fn terms(State(app): State<App>, caller: Caller) -> Result<Json<JoinTerms>, Failure> {
    let token = digest_of(&caller)?;
    let settings = authority(&app).await?.settings;
    let point = app.read(Consistency::Linearizable).await?;
    let members = app.store.status().members;
    let terms = scan(move || {
        let token = point.view.join_token(&token, point.now_ms)?.ok_or(Refusal::JoinTokenUnknown)?;
        let mut proxies = point.view.machines()?;
        proxies.retain(|(_, machine)| machine.roles.contains(&MachineRole::Proxy));
        let controllers = members.iter().map(|member| ControllerAddresses {
            url: member_url(member),
            peer_addr: member.peer_addr.clone(),
            has_proxy: proxies.iter().any(|(_, machine)| runs(machine, member)),
        });
        let controllers = controllers.collect();
        Ok(JoinTerms {
            token: token_info(token, point.now_ms),
            controllers,
            isolates_backends: settings.isolates_backends(),
            orders_certificates: point.view.tls_settings()?.acme.is_some(),
            files_store: settings.files_store,
        })
    });
    Ok(Json(terms.await?))
}

fn command(join_token: String, request: &JoinRequest, settings: &SharedSettings) -> Join {
    Join {
        join_token,
        digest: token_digest(&machine_token(&request.seed)),
        name: request.name.clone(),
        address: request.address.to_string(),
        cluster: settings.cluster(),
        roles: request.roles.clone(),
        tokens: ProgramToken::ALL
            .map(|kind| (kind, token_digest(&program_token(&request.seed, kind))))
            .into(),
    }
}

/// Checks that a join would be admitted, without proposing it.
async fn admit(app: &App, join: Join) -> Result<(), Failure> {
    let point = app.read(Consistency::Linearizable).await?;
    scan(move || Ok(point.view.admission(&join, point.now_ms)?)).await.map(drop)
}

async fn check(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<JoinChecked>, Failure> {
    let token = digest_of(&caller)?;
    let request: JoinCheck = write.json()?;
    request.check()?;
    admit(&app, command(token, &request.join, &authority(&app).await?.settings)).await?;
    let _permit = PROBES.acquire().await;
    let probes = request.ports.iter().map(async |&port| {
        (!greets(SocketAddr::new(request.join.address, port), &request.greeting).await).then_some(port)
    });
    Ok(Json(JoinChecked { unreachable_ports: join_all(probes).await.into_iter().flatten().collect() }))
}

/// Returns true if `address` sends `greeting`. Failures take the full timeout, to prevent port scans.
async fn greets(address: SocketAddr, greeting: &str) -> bool {
    let end = Instant::now() + PROBE_DEADLINE;
    let heard = timeout_at(end, async {
        let mut heard = [0; SEED_LENGTH];
        TcpStream::connect(address).await?.read_exact(&mut heard).await?;
        std::io::Result::Ok(heard)
    });
    if matches!(heard.await, Ok(Ok(heard)) if heard == greeting.as_bytes()) {
        return true;
    }
    sleep_until(end).await;
    false
}

async fn join(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<Joined>, Failure> {
    let token = digest_of(&caller)?;
    let request: JoinRequest = write.json()?;
    request.check()?;
    let authority = authority(&app).await?;
    let join = command(token, &request, &authority.settings);
    admit(&app, join.clone()).await?;
    propose(&app, MachineCommand::Join(join)).await?;
    let JoinRequest { name, address, roles, .. } = request;
    tracing::info!(name, %address, roles = roles_text(&roles), "a machine has joined");
    Ok(Json(authority.share(&roles)))
}
