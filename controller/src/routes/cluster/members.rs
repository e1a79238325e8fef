//! Adding, moving and removing members.

use crate::app::App;
use crate::error::Failure;
use crate::files::confirmed::accept_loss;
use crate::http::args::{PathArgs, QueryArgs, Write};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route, UPDATED};
use axum::Json;
use axum::extract::State;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{InitCluster, InitResult, MemberChangeResult, SetMember};
use holdfast_raft_store::{MemberChange, MemberRole};
use std::time::Duration;
use utoipa::PartialSchema;

/// Timeout of an operator's cluster command. Clients wait 6 s, and then must assume an unknown outcome.
pub const ORDER_DEADLINE: Duration = Duration::from_secs(5);

/// Converts `error` to a response, adding the reason if there is no leader.
pub fn explained(app: &App, error: impl Into<Failure>) -> Failure {
    let mut failure = error.into();
    if failure.kind == ApiErrorKind::NoLeader
        && let Some(no_leader) = app.store.status().no_leader
    {
        failure.message = format!("{}: {}", failure.message, no_leader.detail);
    }
    failure
}

/// Describes the route of `cluster init`, which a controller also serves before it is a member.
pub fn init_operation() -> Operation {
    Operation::post("/ctrl/cluster/init", "initCluster", "Form a cluster of waiting controllers")
            .about("Send it to one of the listed members, and retry only on that member.")
            .body::<InitCluster>()
            .answers::<InitResult>("The cluster is formed.")
            .refuses(
                409,
                "`AlreadyInitialised`, `ChangeInProgress`. `ChangeUnsafe`: a member does not respond, or is bound to another \
                 init.",
            )
}

pub fn routes() -> Vec<Route> {
    vec![
        init_operation().serve(Users::Admins, init),
        Operation::post(
            "/ctrl/cluster/members",
            "setMember",
            "Add a waiting controller, or change a member's address",
        )
        .may_accept_loss()
        .body::<SetMember>()
        .answers::<MemberChangeResult>("A new member is a learner until it has caught up.")
        .refuses(404, "`NotFound`: there is no such member.")
        .refuses(409, "`MemberIdUsed`, `ChangeInProgress`, `ChangeUnsafe`: nothing was done.")
        .serve(Users::Admins, set),
        Operation::delete("/ctrl/cluster/members/{id}", "removeMember", "Remove a member permanently")
            .in_path("id", u64::schema(), "The member's id.")
            .may_accept_loss()
            .answers::<MemberChangeResult>(UPDATED)
            .refuses(404, "`NotFound`: there is no such member.")
            .refuses(409, "`ChangeInProgress`, also while the others' copies of the files catch up. `ChangeUnsafe`: the others could not continue without it.")
            .serve(Users::Admins, remove),
    ]
}

/// Refuses `cluster init`, since this controller already belongs to a cluster.
async fn init(State(app): State<App>, write: Write) -> Failure {
    match write.json::<InitCluster>() {
        Ok(_) => app.store.refuse_init().into(),
        Err(failure) => failure,
    }
}

/// Adds a waiting controller as a learner, which is promoted once it catches up, or changes an address.
async fn set(
    State(app): State<App>,
    query: QueryArgs,
    write: Write,
) -> Result<Json<MemberChangeResult>, Failure> {
    let accepts_loss = query.flag("accept_loss")?;
    let change = match write.json()? {
        SetMember { id: None, peer_addr } => MemberChange::Add { peer_addr },
        SetMember { id: Some(id), peer_addr } => MemberChange::Move { id, peer_addr },
    };
    let changed = make(&app, change).await.map_err(|mut failure| {
        if failure.kind == ApiErrorKind::NotFound {
            failure.message.push_str(", and no controller that could take this id is waiting at the address");
        }
        failure
    })?;
    if accepts_loss && changed.role == "learner" {
        accept_loss(&app, changed.id).await?;
    }
    Ok(changed)
}

async fn remove(
    State(app): State<App>,
    PathArgs(id): PathArgs<u64>,
    query: QueryArgs,
    write: Write,
) -> Result<Json<MemberChangeResult>, Failure> {
    write.no_body()?;
    if query.flag("accept_loss")? {
        accept_loss(&app, id).await?;
    }
    make(&app, MemberChange::Remove { id }).await
}

async fn make(app: &App, change: MemberChange) -> Result<Json<MemberChangeResult>, Failure> {
    let changed = app.store.change_members(change, ORDER_DEADLINE).await;
    let changed = changed.map_err(|error| explained(app, error))?;
    let role = match changed.role {
        MemberRole::Learner => "learner",
        MemberRole::Voter => "voter",
        MemberRole::Removed => "removed",
    };
    Ok(Json(MemberChangeResult { id: changed.id, role: role.to_owned(), updated: changed.changed }))
}
