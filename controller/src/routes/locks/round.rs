//! Renews many locks in one request, as a [renewal round](holdfast_state::log::RenewalPlan) like a drone's.

use super::attempt::claim_id;
use super::renewal_of;
use crate::app::App;
use crate::error::Failure;
use crate::http::args::Write;
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::routes::keys::check_key;
use axum::Json;
use axum::extract::State;
use futures::future::try_join_all;
use holdfast_api::LeaseConfig;
use holdfast_api::limits::{ROUND_ID_BYTES_MAX, ROUND_LOCKS_MAX};
use holdfast_api::lock::{RenewLocks, RenewedLocks, SharedLease};
use holdfast_keys::{Grant, LockClient, LockToken, RenewKey, RenewOutcome};
use holdfast_state::log::{Command, RenewalPlan};
use holdfast_types::{FencingToken, KeyName};
use std::collections::BTreeMap;

/// Maximum concurrent one-by-one renewals, the fallback for locks that belong to another renewal batch.
const SINGLE_RENEWALS_MAX: usize = 32;

pub fn route() -> Route {
    Operation::post("/ctrl/key/renew-round", "renewRound", "Renew many keys at once")
        .about(
            "Name all keys of the round whenever one of them is due. That costs the cluster one small write, plus the \
             keys that have come or gone. Keep each key in its first round: in any other it is renewed by itself.",
        )
        .body::<RenewLocks>()
        .answers::<RenewedLocks>("The outcome for each key. Deadlines are measured from when this request was sent.")
        .serve(Users::Lockers, renew_round)
}

async fn renew_round(
    State(app): State<App>,
    caller: Caller,
    write: Write,
) -> Result<Json<RenewedLocks>, Failure> {
    let request: RenewLocks = write.json()?;
    drop(write);
    check(&request)?;
    let RenewLocks { round, namespace, mut keys } = request;
    caller.check_namespace(&namespace)?;
    let formed = app.cluster().await?.lease;
    let id = claim_id(KeyName { namespace: &namespace, name: "" }, round.as_bytes());
    let client = LockClient { id, namespace };
    // Deduplicate the locks, so that repeating one does not cost extra log entries.
    keys.sort_unstable_by(|a, b| (a.token, &a.name).cmp(&(b.token, &b.name)));
    keys.dedup();
    let tokens = Vec::from_iter(keys.iter().map(|key| key.token));
    let keys = keys.into_iter().map(|key| RenewKey { id: key.name, token: Some(FencingToken(key.token)) });
    let keys = Vec::from_iter(keys);
    let mut outcomes = renew_together(&app, &client, &Vec::from_iter(&keys)).await?;

    let of_other_rounds = Vec::from_iter((0..keys.len()).filter(|at| outcomes[*at] == RenewOutcome::Unknown));
    for positions in of_other_rounds.chunks(SINGLE_RENEWALS_MAX) {
        let lock = |at: usize| LockToken {
            namespace: client.namespace.clone(),
            name: keys[at].id.clone(),
            token: FencingToken(tokens[at]),
        };
        let renewed = try_join_all(positions.iter().map(|at| renew_alone(&app, lock(*at), formed))).await?;
        for (at, outcome) in positions.iter().zip(renewed) {
            outcomes[*at] = outcome;
        }
    }
    app.metrics.renewed(&outcomes);
    Ok(Json(response(&tokens, &outcomes, &formed)))
}

fn check(RenewLocks { round, namespace, keys }: &RenewLocks) -> Result<(), Failure> {
    if !(1..=ROUND_ID_BYTES_MAX).contains(&round.len()) || !round.bytes().all(|byte| byte.is_ascii_graphic())
    {
        let problem = format!("must be 1 to {ROUND_ID_BYTES_MAX} printable ASCII characters, without spaces");
        return Err(Failure::invalid("round", problem));
    }
    if keys.len() > ROUND_LOCKS_MAX {
        let problem = format!(
            "must be at most {ROUND_LOCKS_MAX}, got {}; put the others into another round",
            keys.len()
        );
        return Err(Failure::invalid("keys", problem));
    }
    check_key(KeyName { namespace, name: "any" })?;
    keys.iter().try_for_each(|key| check_key(KeyName { namespace: "", name: &key.name }))
}

async fn renew_together(
    app: &App,
    client: &LockClient,
    keys: &[&RenewKey],
) -> Result<Vec<RenewOutcome>, Failure> {
    let mut plan = RenewalPlan::of_locks(&app.store.local().view, client, keys)?;
    loop {
        if let Some(outcomes) = plan.outcomes() {
            return Ok(outcomes.to_vec());
        }
        let outcomes = app.propose(plan.command(keys), None).await?.outcome.reply()?;
        plan.record(keys, outcomes)?;
    }
}

async fn renew_alone(app: &App, lock: LockToken, formed: LeaseConfig) -> Result<RenewOutcome, Failure> {
    match app.propose(Command::RenewLock(lock), None).await?.outcome.reply()? {
        Ok(Grant { lease, .. }) if lease == formed => Ok(RenewOutcome::Renewed),
        other => Ok(renewal_of(other)?),
    }
}

fn response(tokens: &[u64], outcomes: &[RenewOutcome], formed: &LeaseConfig) -> RenewedLocks {
    let mut response = RenewedLocks::default();
    let mut by_ttl: BTreeMap<Option<u64>, Vec<u64>> = BTreeMap::new();
    for (token, outcome) in tokens.iter().zip(outcomes) {
        let list = match outcome {
            RenewOutcome::Renewed => by_ttl.entry(None).or_default(),
            RenewOutcome::RenewedFor(ttl_ms) => by_ttl.entry(Some(*ttl_ms)).or_default(),
            RenewOutcome::Prevented => &mut response.prevented,
            RenewOutcome::Stopped => {
                response.stopped.push(*token);
                &mut response.prevented
            }
            RenewOutcome::NotHolder | RenewOutcome::Unknown => &mut response.lost,
        };
        list.push(*token);
    }
    for (own_ttl_ms, tokens) in by_ttl {
        let lease = formed.or_ttl(own_ttl_ms);
        response.renewed.push(SharedLease {
            renew_in_ms: lease.renew_ms,
            soft_in_ms: lease.soft_terminate_ms,
            hard_in_ms: lease.hard_terminate_ms,
            tokens,
        });
    }
    response
}
