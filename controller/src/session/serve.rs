//! The life of a drone's socket: registration, session, end.

use super::registration::{Origin, register};
use crate::app::App;
use crate::server::client_stream::EarlyBytes;
use crate::websocket::Connection;
use axum::extract::ws::WebSocket;
use std::sync::Arc;
use tracing::Instrument;
use tracing::field::Empty;

/// Serves a drone until its session ends. `early_bytes` caps the bytes read until the drone has registered.
pub async fn serve(app: App, origin: Origin, early_bytes: Arc<EarlyBytes>, socket: WebSocket) {
    // Use an error-level span, so that log lines of every level name the drone.
    let span = tracing::error_span!("drone", cluster = origin.cluster, name = Empty, drone_id = Empty);
    // Track the session, so that shutdown waits until the drone has been told to use another controller.
    let tasks = app.tasks.clone();
    let served = async {
        let mut connection = Connection::open(&app.tasks, socket);
        let end = match register(&app, origin, &mut connection.stream, &connection.out).await {
            Ok((session, early)) => {
                early_bytes.limit(None);
                session.run(early, &mut connection.stream, &early_bytes).await
            }
            Err(end) => end,
        };
        tracing::info!(%end, "drone session ended");
        connection.close(&end).await;
    };
    tasks.track_future(served.instrument(span)).await;
}
