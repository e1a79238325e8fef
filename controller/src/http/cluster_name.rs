//! Rejects requests meant for another cluster, which can arrive because addresses are reused.

use crate::app::App;
use crate::error::{Failure, shortened};
use axum::http::header::CONNECTION;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use holdfast_api::http::{CLUSTER_HEADER, RESTORED_FROM_HEADER};

pub struct ClusterName {
    app: App,
    id: HeaderValue,
}

impl ClusterName {
    /// Builds the cluster id header, or `None` if the id is not a valid value. Clients do not require it.
    pub fn of(app: &App) -> Option<Self> {
        Some(Self { app: app.clone(), id: HeaderValue::from_str(app.store.cluster_id()).ok()? })
    }

    /// Returns a refusal if the request names another cluster. Runs before authentication, since a client
    /// would take a 401 to mean that its own cluster rejected its token.
    pub fn refusal(&self, request: &HeaderMap) -> Option<Response> {
        let named = request.get(CLUSTER_HEADER).filter(|named| **named != self.id)?;
        let message = format!(
            "this controller belongs to another cluster ({}) than the request names ({}); nothing was done",
            self.app.store.cluster_id(),
            shortened(&String::from_utf8_lossy(named.as_bytes())),
        );
        let mut response = Failure::invalid_with(StatusCode::MISDIRECTED_REQUEST, message).into_response();
        // Close the connection, so that a load balancer can route the retry to another controller.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        if let Ok(Some(restored)) = self.app.store.local().view.restored()
            && let Ok(from) = HeaderValue::try_from(restored.from_cluster_id)
        {
            response.headers_mut().insert(RESTORED_FROM_HEADER, from);
        }
        Some(response)
    }

    pub fn add_to(&self, response: &mut Response) {
        response.headers_mut().insert(CLUSTER_HEADER, self.id.clone());
    }
}
