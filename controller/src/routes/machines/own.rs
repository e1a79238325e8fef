//! The routes that take a machine's own token, and affect only that machine.

use super::{NO_AUTHORITY, Removal, authority, controller_urls, digest_of, in_authority_dir, remove};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::health::machines::Survey;
use crate::http::args::{PathArgs, Write};
use crate::http::authentication::unknown_machine;
use crate::http::caller::Caller;
use crate::http::operation::{Operation, Route, UPDATED};
use crate::http::responses::Updated;
use crate::routes::drones;
use axum::Json;
use axum::extract::State;
use holdfast_api::backend::message;
use holdfast_api::http::{DrainRequest, DrainResult};
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::{
    CertificateRequest, Joined, MachineReport, MachineStatus, ReportReceipt, SignedCertificate,
};
use holdfast_joining::{AuthorityDir, Purpose};
use holdfast_raft_store::ReadPoint;
use holdfast_state::machines::{MachineReads, MachineRecord};
use holdfast_tls::authority::PublicKey;

const REPORTED_MAX: usize = 8;

pub fn routes() -> Vec<Route> {
    let of_machine = |operation: Operation| {
        operation
            .about("The bearer token is the machine's own, from its `machine.json`.")
            .refuses(401, "`Unauthorized`: the machine was removed.")
            .refuses(403, "`Forbidden`: the machine does not have the role that this needs.")
            .common(&[400, 500, 503])
    };
    vec![
        of_machine(Operation::get(
            "/machine/self",
            "getOwnMachine",
            "Get the calling machine and the controllers' URLs",
        ))
        .answers::<MachineStatus>("The machine.")
        .serve_openly(status),
        of_machine(Operation::post(
            "/machine/report",
            "reportMachine",
            "Report the results of the machine's checks",
        ))
        .body::<MachineReport>()
        .answers::<ReportReceipt>(
            "The report is kept in this controller's memory, so a machine sends it to each.",
        )
        .serve_openly(report),
        of_machine(Operation::get(
            "/machine/settings",
            "getSharedSettings",
            "Get this controller's version of the shared settings",
        ))
        .answers::<Joined>("What a machine with these roles gets when it joins.")
        .refuses(409, NO_AUTHORITY)
        .serve_openly(settings),
        of_machine(Operation::post(
            "/machine/certificate",
            "signProxyKey",
            "Get a certificate for the machine's proxy",
        ))
        .body::<CertificateRequest>()
        .answers::<SignedCertificate>("For the names under the cluster's domain, signed by the proxies' CA.")
        .refuses(409, NO_AUTHORITY)
        .serve_openly(certificate),
        of_machine(Operation::post("/machine/drain", "drainOwnDrone", "Drain the machine's drone"))
            .optional_body::<DrainRequest>()
            .answers::<DrainResult>(UPDATED)
            .refuses(404, "`NotFound`: its drone has not registered.")
            .serve_openly(drain),
        of_machine(Operation::delete("/machine/self", "leave", "Remove the calling machine"))
            .answers::<DrainResult>("Its controller is no member any more, and its tokens are revoked.")
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: the others could not continue without it.")
            .serve_openly(leave),
    ]
}

/// Rereads the calling machine's record, since it may have been removed while the body was arriving.
async fn own(app: &App, caller: &Caller) -> Result<(ReadPoint, MachineRecord), Failure> {
    let digest = digest_of(caller)?;
    let point = app.read(Consistency::Linearizable).await?;
    let machine = point.view.machine(&digest)?.ok_or_else(unknown_machine)?;
    Ok((point, machine))
}

fn lacks(role: MachineRole) -> Failure {
    Failure::forbidden(format!("this machine has not joined with the role {}", role.as_str()))
}

async fn status(State(app): State<App>, caller: Caller) -> Result<Json<MachineStatus>, Failure> {
    let (point, machine) = own(&app, &caller).await?;
    let drones = app.drone_list().await?;
    let members = app.store.status().members;
    let survey =
        Survey { view: &point.view, now_ms: point.now_ms, members: &members, reports: &app.machine_reports };
    let machine = survey.describe(&digest_of(&caller)?, machine, drones.clocks())?;
    Ok(Json(MachineStatus { machine, controllers: controller_urls(&members) }))
}

async fn report(
    State(app): State<App>,
    caller: Caller,
    write: Write,
) -> Result<Json<ReportReceipt>, Failure> {
    let mut report: MachineReport = write.json()?;
    for texts in [&mut report.problems, &mut report.missing_domains] {
        *texts = texts.iter().take(REPORTED_MAX).map(|text| message(text)).collect();
    }
    report.proxy_address.take_if(|address| address.parse::<std::net::SocketAddr>().is_err());
    let local = app.store.local();
    let next_in_ms = app.machine_reports.receive(digest_of(&caller)?, report, local.now_ms);
    let max_ttl_ms = local.view.cluster()?.map_or(0, |cluster| cluster.ceiling_ms());
    let settings = app.names.borrow().version;
    Ok(Json(ReportReceipt { settings, next_in_ms, max_ttl_ms }))
}

async fn settings(State(app): State<App>, caller: Caller) -> Result<Json<Joined>, Failure> {
    let (_, machine) = own(&app, &caller).await?;
    Ok(Json(authority(&app).await?.share(&machine.roles)))
}

async fn certificate(
    State(app): State<App>,
    caller: Caller,
    write: Write,
) -> Result<Json<SignedCertificate>, Failure> {
    let (_, machine) = own(&app, &caller).await?;
    if !machine.roles.contains(&MachineRole::Proxy) {
        return Err(lacks(MachineRole::Proxy));
    }
    let request: CertificateRequest = write.json()?;
    let key = PublicKey::from_hex(&request.public_key).ok_or_else(|| {
        Failure::invalid("public_key", "must be an uncompressed point on P-256, in hexadecimal")
    })?;
    let chain =
        in_authority_dir(&app, move |dir| AuthorityDir::sign(dir, Purpose::Proxy, &machine.address, &key))
            .await?;
    Ok(Json(SignedCertificate { chain }))
}

async fn drain(State(app): State<App>, caller: Caller, write: Write) -> Updated {
    let (_, machine) = own(&app, &caller).await?;
    let drone = machine.drone().ok_or_else(|| lacks(MachineRole::Drone))?;
    if write.optional_json::<DrainRequest>()?.undo {
        return Err(Failure::forbidden("only an administrator can undo a drain"));
    }
    // Ignore the `Idempotency-Key`, so that a machine cannot use up a value that an administrator will send.
    let write = Write { idempotency: None, ..write };
    drones::drain(State(app), PathArgs((machine.cluster, drone)), write).await
}

async fn leave(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<DrainResult>, Failure> {
    write.no_body()?;
    let (_, machine) = own(&app, &caller).await?;
    remove(&app, digest_of(&caller)?, &machine, Removal { accepts_loss: false, is_stolen: false }).await?;
    Ok(Json(DrainResult { updated: true, remaining: None }))
}
