//! The paths of a controller that has no replica running: each says why it does not serve.

use crate::console;
use crate::routes::cluster::metrics::Scrape;
use crate::routes::cluster::ready::not_ready;
use axum::Router;
use axum::response::IntoResponse;
use axum::routing::get;
use std::sync::Arc;

/// Refuses requests with the current `reason`, except for `/pub/health`, `/metrics` and the console.
pub fn router(
    reason: impl Fn() -> String + Send + Sync + 'static,
    metrics: impl Fn(&mut Scrape, &str) + Clone + Send + Sync + 'static,
) -> Router {
    let reason = Arc::new(reason);
    let why = reason.clone();
    let metrics = async move || {
        let mut scrape = Scrape::default();
        metrics(&mut scrape, &why());
        scrape.into_response()
    };
    Router::new()
        .route("/", get(console::page))
        .route("/pub/health", get(async || axum::Json(serde_json::json!({"status": "ok"}))))
        .route("/metrics", get(metrics))
        .fallback(async move || not_ready(&reason()))
}
