//! Logging to standard error that never blocks or crashes the program.
//!
//! ```text
//!   threads that log ──▶ bounded buffer ──▶ one writer thread ──▶ standard error
//! ```
//!
//! Logging only appends to the buffer, so a full disk, closed pipe or slow reader blocks only the writer
//! thread. Lines that do not fit are dropped and counted in the log. At exit, [`flush`] waits up to a second.
//!
//! The first line after [`allow_thread`] starts the writer thread. A process that forks without `exec` must call
//! [`allow_thread`] only after its last fork; until then its lines wait in the buffer.

mod format;
mod systemd;
mod text;

pub use format::Format;
pub use systemd::{notify_started, store_listener, take_stored_listener};
pub use text::{abridged, clean, clean_json};

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::mem::{ManuallyDrop, take};
use std::os::fd::FromRawFd;
use std::str::FromStr;
use std::sync::{Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::thread;
use std::time::{Duration, Instant};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{LevelFilter, ParseError};

const BUFFER_BYTES_MAX: usize = 1024 * 1024;
/// Longest line of the log, in bytes. An error in a line may quote input of any length.
const LINE_BYTES_MAX: usize = 16 * 1024;
const FLUSH_MAX: Duration = Duration::from_secs(1);
/// Log targets that are always off, because they log whole messages, including tokens and passwords.
const NEVER_LOGGED: [&str; 2] = ["tungstenite", "bollard"];
/// The filter directive that enables audit logging at any log level. The user's filter can override it.
const AUDIT: &str = "holdfast::audit=info";
/// The writer thread's pause after each write. It batches lines, since a wakeup costs more than a write.
const REST: Duration = Duration::from_millis(5);
const STACK_BYTES: usize = 128 * 1024;

#[derive(Debug)]
struct Buffer {
    bytes: Vec<u8>,
    /// Lines dropped since the last drain. While nonzero, later lines are dropped too, to keep the order.
    dropped_lines: u64,
    /// Whether the writer is writing lines that it has removed from the buffer.
    is_writing: bool,
    may_start_thread: bool,
    has_thread: bool,
}

static BUFFER: Mutex<Buffer> = Mutex::new(Buffer {
    bytes: Vec::new(),
    dropped_lines: 0,
    is_writing: false,
    may_start_thread: false,
    has_thread: false,
});
/// Notified when there is something to write, and when everything is written.
static CHANGED: Condvar = Condvar::new();

fn buffer() -> MutexGuard<'static, Buffer> {
    BUFFER.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Buffer {
    fn push(&mut self, line: &[u8]) {
        if self.dropped_lines > 0 || self.bytes.len() + line.len() > BUFFER_BYTES_MAX {
            self.dropped_lines += 1;
        } else {
            self.bytes.extend_from_slice(line);
        }
        self.start_thread();
    }

    fn start_thread(&mut self) {
        if self.may_start_thread && !self.has_thread {
            // If no thread can be started, the lines stay in the buffer, and the next line tries again.
            self.has_thread = thread::Builder::new()
                .name("log".to_owned())
                .stack_size(STACK_BYTES)
                .spawn(write_all)
                .is_ok();
        }
    }

    fn is_written(&self) -> bool {
        self.bytes.is_empty() && self.dropped_lines == 0 && !self.is_writing
    }
}

/// The writer thread's loop, which drains the buffer to standard error until the process ends.
fn write_all() {
    // SAFETY: `ManuallyDrop` keeps descriptor 2 open. `io::stderr` would take a lock that other threads need.
    let mut stderr = ManuallyDrop::new(unsafe { File::from_raw_fd(libc::STDERR_FILENO) });
    // Lines that were dropped or could not be written, and are not reported yet.
    let mut lost_lines = 0;
    loop {
        buffer().is_writing = false;
        CHANGED.notify_all();
        thread::sleep(REST);
        let mut waiting = buffer();
        while waiting.is_written() {
            waiting = CHANGED.wait(waiting).unwrap_or_else(PoisonError::into_inner);
        }
        waiting.is_writing = true;
        let (lines, dropped_lines) = (take(&mut waiting.bytes), take(&mut waiting.dropped_lines));
        drop(waiting);
        report_lost(&mut stderr, &mut lost_lines);
        if write_out(&mut stderr, &lines).is_err() {
            lost_lines += lines.iter().filter(|byte| **byte == b'\n').count() as u64;
        }
        lost_lines += dropped_lines;
        report_lost(&mut stderr, &mut lost_lines);
    }
}

fn report_lost(stderr: &mut File, lost_lines: &mut u64) {
    if *lost_lines > 0 {
        let note = format!("({lost_lines} log lines were dropped: standard error was full or slow)");
        if write_out(stderr, format!("{}\n", format::plain_line(&note)).as_bytes()).is_ok() {
            *lost_lines = 0;
        }
    }
}

/// Writes all of `rest`, blocking even if another program has made standard error non-blocking.
fn write_out(stderr: &mut File, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        match stderr.write(rest) {
            Ok(written) => rest = rest.get(written..).unwrap_or_default(),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                let mut poll = libc::pollfd { fd: libc::STDERR_FILENO, events: libc::POLLOUT, revents: 0 };
                // SAFETY: one valid pollfd.
                unsafe { libc::poll(&raw mut poll, 1, -1) };
            }
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// A writer that appends lines to the buffer. It never fails and never blocks.
#[derive(Debug, Clone, Copy, Default)]
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // Flush at process exit. The hook does not run after a signal or `_exit`.
        static AT_EXIT: Once = Once::new();
        AT_EXIT.call_once(|| {
            // SAFETY: the function does not unwind. If it cannot be registered, the last lines may be lost.
            let _ = unsafe { libc::atexit(flush_at_exit) };
        });
        let shown = format::shown(line);
        let mut buffer = buffer();
        // Notify only if the buffer was empty, when the writer may be waiting. Each notify is a system call.
        let was_written = buffer.is_written();
        buffer.push(&shown);
        drop(buffer);
        if was_written {
            CHANGED.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes the log's lines to [`Stderr`], and abridges those above [`LINE_BYTES_MAX`].
struct BoundedLines;

impl Write for BoundedLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if line.len() <= LINE_BYTES_MAX {
            return Stderr.write(line);
        }
        // A shortened JSON line would be invalid, so wrap the shortened text in a fresh log record.
        lines(&abridged(String::from_utf8_lossy(line).trim_end(), LINE_BYTES_MAX / 4));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A log level, or a filter in the form of `RUST_LOG`, such as `info,openraft=error`.
#[derive(Debug, Clone)]
pub struct Filter(String);

impl FromStr for Filter {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        EnvFilter::try_new(text).map(|_| Self(text.to_owned()))
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Filter {
    fn directives(&self) -> EnvFilter {
        let is_allowed = |given: &&str| !NEVER_LOGGED.iter().any(|never| given.trim().starts_with(never));
        let given: Vec<&str> = self.0.split(',').filter(is_allowed).collect();
        // Map aliases such as `warning` to levels, or `EnvFilter` would take them for module names.
        let given: Vec<&str> = given.into_iter().map(|word| level_of(word).unwrap_or(word)).collect();
        let has_level = given.iter().any(|word| word.trim().parse::<LevelFilter>().is_ok());
        let has_bare_word = given.iter().any(|word| !word.contains('='));
        let others = if has_bare_word && !has_level { "warn," } else { "" };
        let never = NEVER_LOGGED.map(|never| format!("{never}=off"));
        // Order matters: the last directive for a target wins.
        EnvFilter::new(format!("{others}{AUDIT},{},{}", given.join(","), never.join(",")))
    }
}

/// Maps a level name used by other programs to its `tracing` equivalent.
fn level_of(word: &str) -> Option<&'static str> {
    match word.trim().to_ascii_lowercase().as_str() {
        "warning" => Some("warn"),
        "err" | "critical" | "crit" | "fatal" => Some("error"),
        "notice" | "information" => Some("info"),
        "verbose" => Some("debug"),
        _ => None,
    }
}

/// Initialises logging, and routes panic messages to the log. Only the first call has an effect.
pub fn start(filter: &Filter, format: Format) {
    allow_thread();
    format::set(format);
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter.directives())
        .with_ansi(format::has_colours(io::stderr().is_terminal(), |name| std::env::var_os(name)))
        .with_writer(|| BoundedLines)
        // Disable the subscriber's own error reports, which use `eprintln!` and so can panic.
        .log_internal_errors(false);
    // `try_init` fails only if logging is already initialised.
    let _ = match format {
        Format::Text => log.fmt_fields(format::EscapedFields).try_init(),
        Format::Json => log.json().flatten_event(true).with_span_list(false).try_init(),
    };
    // Replace the default panic hook, which writes to standard error directly and could block.
    std::panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let backtrace = Backtrace::capture();
        let backtrace = match backtrace.status() {
            BacktraceStatus::Captured => format!("\n{backtrace}"),
            _ => String::new(),
        };
        let what = format!("thread {:?} {panic}", thread.name().unwrap_or("without a name"));
        // Join the panic's location and message into one line.
        lines(&format!("{}{backtrace}", clean(&what.replacen('\n', " ", 1))));
    }));
}

/// Writes a line to stderr, outside the log. Escapes control characters, so the text may be untrusted.
pub fn line(text: &str) {
    lines(&clean(text));
}

/// Like [`line()`], but keeps line breaks. The text must be trusted.
pub fn lines(text: &str) {
    let _ = Stderr.write(format!("{}\n", format::plain_line(text)).as_bytes());
}

/// Allows the writer thread to start. After this call, the process must not fork without `exec`.
pub fn allow_thread() {
    let mut buffer = buffer();
    buffer.may_start_thread = true;
    if !buffer.bytes.is_empty() {
        buffer.start_thread();
    }
}

/// Discards the buffered lines inherited from the parent, and allows the writer thread. Call it first in a
/// child that was forked without `exec` and does not fork again.
pub fn forked() {
    let mut buffer = buffer();
    buffer.bytes.clear();
    buffer.dropped_lines = 0;
    drop(buffer);
    allow_thread();
}

/// Waits up to a second for all lines to be written. Runs automatically when `main` returns and on `exit`,
/// but must be called before `exec` and `_exit`.
pub fn flush() {
    let until = Instant::now() + FLUSH_MAX;
    allow_thread();
    let mut buffer = buffer();
    while buffer.has_thread && !buffer.is_written() {
        let Some(wait) = until.checked_duration_since(Instant::now()) else { return };
        buffer = CHANGED.wait_timeout(buffer, wait).unwrap_or_else(PoisonError::into_inner).0;
    }
}

extern "C" fn flush_at_exit() {
    flush();
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::{Level, enabled};

    fn with_filter(filter: &str, is_logged: impl FnOnce() -> bool) -> bool {
        let log = tracing_subscriber::fmt().with_env_filter(filter.parse::<Filter>().unwrap().directives());
        tracing::subscriber::with_default(log.finish(), is_logged)
    }

    #[test]
    fn a_word_that_is_no_level_does_not_hide_warnings() {
        for filter in ["warning", "WARNING", "wran", "holdfast_drone"] {
            assert!(with_filter(filter, || enabled!(target: "other", Level::WARN)), "{filter}");
            assert!(!with_filter(filter, || enabled!(target: "other", Level::INFO)), "{filter}");
        }
        assert!(!with_filter("off", || enabled!(target: "other", Level::ERROR)));
    }

    #[test]
    fn no_filter_logs_secrets_and_no_level_hides_the_audit() {
        let secrets = || {
            enabled!(target: "tungstenite::handshake::client", Level::TRACE)
                || enabled!(target: "tungstenite::protocol", Level::TRACE)
                || enabled!(target: "bollard::docker", Level::DEBUG)
        };
        for filter in ["debug", "trace", "bollard::docker=trace,tungstenite::handshake::client=trace"] {
            assert!(!with_filter(filter, secrets), "{filter}");
        }
        let audit = || enabled!(target: "holdfast::audit", Level::INFO);
        assert!(with_filter("warn", audit) && !with_filter("info,holdfast::audit=off", audit));
    }
}
