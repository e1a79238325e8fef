//! Reads a container's output from the engine.

use super::engine::Engine;
use crate::logs::output_reader::Output;
use bollard::errors::Error as EngineError;
use bollard::query_parameters::LogsOptionsBuilder;
use futures::StreamExt;
use std::io;
use tokio::sync::mpsc;

pub(super) fn read(engine: Engine, container: String, lines: usize, follow: bool) -> Output {
    let (sender, output) = mpsc::channel(1);
    tokio::spawn(async move {
        let Some(docker) = engine.client() else {
            let problem = io::Error::other("the container engine does not respond");
            let _ = sender.send(Err(problem)).await;
            return;
        };
        let options =
            LogsOptionsBuilder::new().stdout(true).stderr(true).follow(follow).tail(&lines.to_string());
        let mut pieces = std::pin::pin!(docker.logs(&container, Some(options.build())));
        // Send an empty chunk as a sign of life, since the container may stay silent for a long time.
        if sender.send(Ok(Vec::new())).await.is_err() {
            return;
        }
        loop {
            let piece = tokio::select! {
                piece = pieces.next() => piece,
                () = sender.closed() => return,
            };
            let Some(piece) = piece else { return };
            let piece = piece.map(|piece| piece.into_bytes().to_vec()).map_err(io_error);
            if sender.send(piece).await.is_err() {
                return;
            }
        }
    });
    output
}

fn io_error(error: EngineError) -> io::Error {
    let kind = match error {
        // The container is gone, or is being removed.
        EngineError::DockerResponseServerError { status_code: 404 | 409, .. } => io::ErrorKind::NotFound,
        // The container's log driver does not support reading.
        EngineError::DockerResponseServerError { status_code: 501, .. } => io::ErrorKind::Unsupported,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}
