//! A backup of the running cluster, as a stream.

use crate::app::App;
use crate::error::Failure;
use crate::http::args::QueryArgs;
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt};
use holdfast_api::schemas::of_type;
use tokio::sync::mpsc;
use utoipa::openapi::Type;

const INDEX_HEADER: HeaderName = HeaderName::from_static("x-holdfast-index");

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/snapshot", "getSnapshot", "Take a backup")
            .reads()
            .answers_with(
                "application/octet-stream",
                of_type(Type::String),
                "Verify it with `holdfast snapshot inspect`.",
            )
            .answer_header("x-holdfast-index", Type::Integer, "The log index at which the backup was taken.")
            .serve(Users::Admins, snapshot),
    ]
}

/// Streams a consistent backup, which by default includes all writes acknowledged before the request. A
/// truncated backup lacks its last part, so every reader rejects it.
async fn snapshot(State(app): State<App>, caller: Caller, query: QueryArgs) -> Result<Response, Failure> {
    app.read(query.consistency()?).await?;
    let backup = app.store.backup().await?;
    let index = backup.header.index;
    let chunks = until(backup.chunks, async move { caller.withdrawn(&app).await });
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (INDEX_HEADER, index.to_string()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"holdfast-{index}.backup\"")),
    ];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

fn until<T: Send>(
    mut chunks: mpsc::Receiver<T>,
    end: impl Future<Output = ()> + Send,
) -> impl Stream<Item = T> + Send {
    futures::stream::poll_fn(move |cx| chunks.poll_recv(cx)).take_until(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_backup_is_cut_off_when_the_access_token_is_revoked() {
        let (chunks, sent) = mpsc::channel(2);
        let (revoke, revoked) = tokio::sync::oneshot::channel::<()>();
        let mut stream = std::pin::pin!(until(sent, async move { drop(revoked.await) }));
        chunks.send(1).await.unwrap();
        assert_eq!(stream.next().await, Some(1));
        chunks.send(2).await.unwrap();
        revoke.send(()).unwrap();
        assert_eq!(stream.next().await, None);
    }
}
