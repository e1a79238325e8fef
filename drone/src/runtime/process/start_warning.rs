//! Reads the warning that a guard writes at the top of a backend's output if its command looks wrong.

use crate::disk::{disk_tasks, small_files};
use holdfast_agent::Content;
use holdfast_api::backend::MESSAGE_BYTES_MAX;
use holdfast_guard::output::WARNING_PREFIX;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for reading the backend's output. The disk may hang, and the key is not released meanwhile.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn read(output_log: PathBuf) -> Option<String> {
    let bytes_max = (WARNING_PREFIX.len() + MESSAGE_BYTES_MAX) as u64;
    let read = disk_tasks::run(move || small_files::read(&output_log, bytes_max));
    let Ok(Ok(Ok(Content::Bytes(start)))) = timeout(READ_TIMEOUT, read).await else { return None };
    String::from_utf8_lossy(&start).lines().next()?.strip_prefix(WARNING_PREFIX).map(str::to_owned)
}
