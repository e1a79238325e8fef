use std::sync::atomic::{AtomicUsize, Ordering};

const LOG_BYTES_MAX: usize = 256 * 1024;

/// Logs a line to standard error, up to [`LOG_BYTES_MAX`] per process. Never waits for the disk.
pub fn log_line(text: &str) {
    static LOGGED_BYTES: AtomicUsize = AtomicUsize::new(0);
    // Escape the text here, so that the limit counts the bytes that are written.
    let line = format!("guard {}: {}", std::process::id(), holdfast_logging::clean(text));
    let before = LOGGED_BYTES.fetch_add(line.len(), Ordering::Relaxed);
    match before {
        LOG_BYTES_MAX.. => {}
        _ if before + line.len() >= LOG_BYTES_MAX => {
            holdfast_logging::line(&line);
            holdfast_logging::line(&format!("guard {}: no more is logged", std::process::id()));
        }
        _ => holdfast_logging::line(&line),
    }
}
