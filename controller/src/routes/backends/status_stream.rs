//! `/pub/b/{backend}/status-stream`: the statuses of a backend, past and then live, until it has terminated.
//!
//! Statuses only rise, so the next events are the recorded statuses above the last one sent. None is sent twice or left
//! out, however often the state changes between two reads, and `Last-Event-ID` resumes exactly.

use super::public_status;
use crate::app::App;
use crate::error::Failure;
use crate::http::args::{Clients, PathArgs, QueryArgs, backend_in_path};
use crate::http::operation::{Operation, Route};
use crate::http::responses::{KEEP_ALIVE, UNBUFFERED};
use crate::limits::client_limits::ClientSlot;
use crate::wakeups::{Subscription, Topic};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use holdfast_api::http::BackendStatusMessage;
use holdfast_api::schemas::of_type;
use holdfast_api::{BackendState, BackendStatus};
use holdfast_state::backends::{BackendReads, BackendRecord};
use serde::Deserialize;
use serde::de::value::{Error as ValueError, StrDeserializer};
use std::collections::VecDeque;
use tokio::sync::OwnedSemaphorePermit;
use utoipa::openapi::Type;

/// Parses the status in `Last-Event-ID`. Without a valid one, the stream starts at the beginning.
fn last_event(headers: &HeaderMap) -> Option<BackendStatus> {
    let id = headers.get("last-event-id")?.to_str().ok()?;
    BackendStatus::deserialize(StrDeserializer::<ValueError>::new(id)).ok()
}

/// Returns the backend's recorded states after status `last`, oldest first.
fn after(backend: &BackendRecord, last: Option<BackendStatus>) -> VecDeque<(u64, BackendState)> {
    backend
        .history
        .iter()
        .filter(|(_, state)| last.is_none_or(|last| state.status() > last))
        .cloned()
        .collect()
}

struct StatusFollower {
    app: App,
    id: String,
    subscription: Subscription,
    last: Option<BackendStatus>,
    due: VecDeque<(u64, BackendState)>,
    _slots: (OwnedSemaphorePermit, Vec<ClientSlot>),
}

impl StatusFollower {
    async fn next(&mut self) -> Option<(u64, BackendState)> {
        loop {
            if let Some((time_ms, state)) = self.due.pop_front() {
                self.last = Some(state.status());
                return Some((time_ms, state));
            }
            if self.last == Some(BackendStatus::Terminated) {
                return None;
            }
            tokio::select! {
                () = self.subscription.changed() => {}
                () = self.app.stopping.cancelled() => return None,
            }
            // If the record is gone, the backend terminated and was swept while this stream was behind.
            match self.app.store.local().view.backend(&self.id) {
                Ok(backend) => self.due = after(&backend?, self.last),
                Err(error) => {
                    tracing::error!(backend = %self.id, %error, "reading the state failed; stream ended");
                    return None;
                }
            }
        }
    }
}

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get(
            "/pub/b/{backend}/status-stream",
            "followBackendStatus",
            "Follow the status of a backend",
        )
        .of_backend()
        .reads()
        .header("Last-Event-ID", of_type(Type::String), "Resume after this status.")
        .streams::<BackendStatusMessage>(
            "Past statuses, then new ones until `terminated`. The event id is the status.",
        )
        .answers_empty(204, "`Last-Event-ID` is `terminated`: nothing follows.")
        .serve_openly(status_stream),
    ]
}

async fn status_stream(
    State(app): State<App>,
    Clients(clients): Clients,
    PathArgs(id): PathArgs<String>,
    query: QueryArgs,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let id = backend_in_path(&id)?.to_owned();
    let slots = (app.open.status_streams.take()?, app.status_streams.begin(clients)?);
    // Subscribe before reading, so that no change is missed.
    let subscription = app.wakeups.subscribe(Topic::Backend(id.clone()));
    let backend = app.read(query.consistency()?).await?.view.backend(&id)?;
    let backend = backend.ok_or_else(|| Failure::unknown_backend(&id))?;
    let last = last_event(&headers);
    if last == Some(BackendStatus::Terminated) {
        // A 204 stops an `EventSource` from reconnecting every few seconds.
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let due = after(&backend, last);
    let follow = StatusFollower { app, id, subscription, last, due, _slots: slots };
    let stream = futures::stream::unfold(follow, |mut follow| async move {
        let (time_ms, state) = follow.next().await?;
        let message = public_status(time_ms, &state);
        let event = Event::default().id(message.status.as_str()).json_data(&message);
        let event =
            event.inspect_err(|error| tracing::error!(%error, "a status can't be written as JSON")).ok()?;
        Some((Ok::<_, !>(event), follow))
    });
    Ok((UNBUFFERED, Sse::new(stream).keep_alive(KeepAlive::new().interval(KEEP_ALIVE))).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;

    fn backend(states: Vec<BackendState>) -> BackendRecord {
        BackendRecord {
            history: states.into_iter().enumerate().map(|(at, state)| (at as u64, state)).collect(),
            ..test_records::backend()
        }
    }

    #[test]
    fn a_stream_resumes_after_the_status_it_last_gave() {
        let backend = backend(vec![BackendState::Scheduled, BackendState::Loading, BackendState::Starting]);
        assert_eq!(after(&backend, None).len(), 3);
        let rest = after(&backend, Some(BackendStatus::Loading));
        assert_eq!(rest, [(2, BackendState::Starting)]);
        assert!(after(&backend, Some(BackendStatus::Ready)).is_empty());
    }

    #[test]
    fn event_ids_are_status_names_and_others_are_ignored() {
        let header = |id: &str| {
            let name = axum::http::HeaderName::from_static("last-event-id");
            last_event(&HeaderMap::from_iter([(name, id.parse().unwrap())]))
        };
        assert_eq!(header("hard-terminating"), Some(BackendStatus::HardTerminating));
        assert_eq!(header("17"), None);
        assert_eq!(last_event(&HeaderMap::new()), None);
    }
}
