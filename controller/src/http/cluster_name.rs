//! Keeps a client with its cluster. Addresses are reused, so a request can reach another cluster, whose keys and
//! tokens say nothing about the client's own.

use crate::app::App;
use crate::error::{Failure, shortened};
use axum::http::header::CONNECTION;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use holdfast_api::http::{CLUSTER_HEADER, RESTORED_FROM_HEADER};

/// The id of this controller's cluster, as a header.
pub struct ClusterName {
    app: App,
    id: HeaderValue,
}

impl ClusterName {
    /// Returns `None` if the id cannot be sent in a header. Clients then accept the missing name.
    pub fn of(app: &App) -> Option<Self> {
        Some(Self { app: app.clone(), id: HeaderValue::from_str(app.store.cluster_id()).ok()? })
    }

    /// Returns the refusal of a request that names another cluster. It comes before authentication, because
    /// a client takes a 401 for its own cluster's verdict on its access token.
    pub fn refusal(&self, request: &HeaderMap) -> Option<Response> {
        let named = request.get(CLUSTER_HEADER).filter(|named| **named != self.id)?;
        let message = format!(
            "this controller belongs to another cluster ({}) than the request names ({}); nothing was done",
            self.app.store.cluster_id(),
            shortened(&String::from_utf8_lossy(named.as_bytes())),
        );
        let mut response = Failure::invalid_with(StatusCode::MISDIRECTED_REQUEST, message).into_response();
        // A load balancer may choose another controller for the next connection.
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
