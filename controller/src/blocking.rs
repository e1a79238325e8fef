//! Keeps slow reads of the state off the threads that serve requests and sessions.

use holdfast_tables::StateError;

/// Runs `read` on a blocking thread. A panic in `read` counts as a failure to read the state.
pub async fn read_state<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, StateError> + Send + 'static,
) -> Result<T, StateError> {
    tokio::task::spawn_blocking(read).await.map_err(|error| StateError::Read(error.to_string()))?
}
