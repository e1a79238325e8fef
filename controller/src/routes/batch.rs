//! `POST /ctrl/batch`: runs many calls in one task, each through the functions of its plain route.
//!
//! No call waits for a key, a drone or files, since it would delay the results of all others.

use super::backends::connect::checked_connect;
use super::locks::{Attempt, acquire_now, release_now};
use crate::app::App;
use crate::connect::SharedRead;
use crate::error::Failure;
use crate::http::args::{Clients, Write, checked_id};
use crate::http::caller::Caller;
use crate::http::endpoints::{Endpoint, Users};
use crate::http::json::parse_envelope;
use crate::http::operation::{Operation, Route, router_of};
use crate::http::request_log::log_answer;
use crate::http::responses::Replayable;
use crate::http::waited::Waited;
use crate::limits::client_limits::Client;
use axum::Json;
use axum::extract::State;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::join_all;
use holdfast_api::batch::{BatchCall, BatchRequest, BatchResponse, CALLS_MAX, CallResult, PATH};
use holdfast_api::{ApiErrorKind, request_id};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use std::sync::LazyLock;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::post(PATH, "batch", "Send concurrent acquisitions, releases and connects in one request")
            .about(
                "Each call gets the checks and the result of its plain route, and fails alone. No call waits: one that would \
                 gets status 307, and nothing was done for it. If the connection closes before the response, the acquired \
                 keys are freed again. A controller with `--forward-auth` refuses every batch with 403.",
            )
            .body::<BatchRequest>()
            .answers::<BatchResponse>("The result of each call.")
            .checks_templates()
            .serve(Users::Lockers, batch),
    ]
}

/// A [`BatchRequest`] whose calls are not parsed yet, so that a malformed call fails alone.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UnparsedCalls<'a> {
    #[serde(borrow)]
    calls: Vec<&'a RawValue>,
}

#[derive(Clone, Copy)]
enum CallKind {
    Acquire,
    Release,
    Connect,
}

impl CallKind {
    fn of<'a>(call: &BatchCall<'a>) -> Result<(Self, &'a RawValue), Failure> {
        match (call.acquire, call.release, call.connect) {
            (Some(body), None, None) => Ok((Self::Acquire, body)),
            (None, Some(body), None) => Ok((Self::Release, body)),
            (None, None, Some(body)) => Ok((Self::Connect, body)),
            _ => Err(Failure::invalid("a call", "must have exactly one of acquire, release and connect")),
        }
    }

    /// Returns the call's standalone endpoint, whose access rules apply to it.
    fn endpoint(self) -> Result<&'static Endpoint, Failure> {
        static ENDPOINTS: LazyLock<[Option<Endpoint>; 3]> = LazyLock::new(|| {
            let (_, all) =
                router_of(super::locks::routes().into_iter().chain(super::backends::connect::routes()));
            ["/ctrl/key/acquire", "/ctrl/key/release", "/ctrl/connect"]
                .map(|path| all.iter().find(|endpoint| endpoint.path == path).cloned())
        });
        ENDPOINTS[self as usize].as_ref().ok_or_else(|| Failure::not_found("the call has no route"))
    }
}

#[derive(Default)]
struct CallOutcome {
    status: StatusCode,
    body: Option<Box<RawValue>>,
    replayed: bool,
    retry_after: Option<u64>,
    refusal: Option<ApiErrorKind>,
    /// The lock that this call acquired, if any. Dropping it before the batch responds frees the lock.
    attempt: Option<Attempt>,
}

impl CallOutcome {
    fn done(Replayable { body, replayed }: Replayable<impl Serialize>) -> Self {
        Self { body: to_raw_value(&body).ok(), replayed, ..Self::default() }
    }

    fn refused(failure: Failure) -> Self {
        let status = failure.status();
        if failure.is_would_wait() {
            return Self { status, ..Self::default() };
        }
        let body = to_raw_value(&failure.logged_body()).ok();
        Self {
            status,
            body,
            retry_after: failure.retry_after(),
            refusal: Some(failure.kind),
            ..Self::default()
        }
    }

    fn result(&self) -> CallResult<'_> {
        CallResult {
            status: self.status.as_u16(),
            body: self.body.as_deref(),
            replayed: self.replayed,
            retry_after: self.retry_after,
        }
    }
}

struct BatchContext<'a> {
    app: &'a App,
    caller: &'a Caller,
    client: Option<Client>,
    body: &'a Bytes,
    read: SharedRead,
}

async fn batch(
    State(app): State<App>,
    caller: Caller,
    Clients(client): Clients,
    Write { body, .. }: Write,
) -> Result<Response, Failure> {
    let UnparsedCalls { calls } = parse_envelope(&body)?;
    if !(1..=CALLS_MAX).contains(&calls.len()) {
        return Err(Failure::invalid("calls", format!("must be 1 to {CALLS_MAX}, got {}", calls.len())));
    }
    let context =
        BatchContext { app: &app, caller: &caller, client, body: &body, read: SharedRead::default() };
    let outcomes = tokio::select! {
        biased;
        () = caller.withdrawn(&app) => return Err(Failure::withdrawn()),
        outcomes = app.store.in_one_group(join_all(calls.into_iter().map(|call| context.answer(call)))) => outcomes,
    };
    let role = caller.token().map(|token| token.grant.role);
    let response =
        Json(BatchResponse { results: outcomes.iter().map(CallOutcome::result).collect() }).into_response();
    for CallOutcome { status, refusal, attempt, .. } in outcomes {
        app.metrics.answered(role, status, refusal);
        attempt.into_iter().for_each(Attempt::hand_over);
    }
    Ok(response)
}

impl BatchContext<'_> {
    async fn answer(&self, json: &RawValue) -> CallOutcome {
        self.admit_and_run(json).await.unwrap_or_else(CallOutcome::refused)
    }

    /// Authorises, runs and logs one call, as the access layer does for a whole request.
    async fn admit_and_run(&self, json: &RawValue) -> Result<CallOutcome, Failure> {
        let call: BatchCall = parse_envelope(json.get().as_bytes())?;
        let (kind, body) = CallKind::of(&call)?;
        let endpoint = kind.endpoint()?;
        endpoint.check_caller(self.caller)?;
        let key = call.idempotency_key.as_ref().map(|key| checked_id("idempotency_key", key.as_bytes()));
        let key = key.transpose()?.map(str::to_owned);
        let body = self.body.slice_ref(body.get().as_bytes());
        let write = Write::new(&Method::POST, endpoint.path, Some(self.caller), key, body);
        let request_id = call.request_id.as_deref().filter(|id| request_id::check("request_id", id).is_ok());
        let outcome = self.run(kind, &call, request_id, write).await.unwrap_or_else(CallOutcome::refused);
        if let Some(request_id) = request_id {
            log_answer(request_id, &Method::POST, endpoint.path, outcome.status, outcome.refusal);
        }
        Ok(outcome)
    }

    async fn run(
        &self,
        kind: CallKind,
        call: &BatchCall<'_>,
        request_id: Option<&str>,
        write: Write,
    ) -> Result<CallOutcome, Failure> {
        let Self { app, caller, client, read, .. } = self;
        Ok(match kind {
            CallKind::Acquire => {
                let claim =
                    call.claim.as_ref().map(|claim| checked_id("claim", claim.as_bytes())).transpose()?;
                let (lease, attempt) =
                    acquire_now(app, caller, client.clone(), claim, call.managed, write).await?;
                CallOutcome { attempt: Some(attempt), ..CallOutcome::done(lease) }
            }
            CallKind::Release => CallOutcome::done(Replayable {
                body: release_now(app, caller, write).await?,
                replayed: false,
            }),
            CallKind::Connect => CallOutcome::done(
                checked_connect(app, caller, client.clone(), request_id, Waited(None), write, Some(read))
                    .await?,
            ),
        })
    }
}
