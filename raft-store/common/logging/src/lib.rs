//! Log lines on standard error, which never block or end the program that writes them.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! ```text
//!   threads that log ──▶ bounded buffer ──▶ one writer thread ──▶ standard error
//! ```
//!
//! A thread that logs only appends to the buffer. So a full disk, a closed pipe, a stopped terminal or a slow reader blocks
//! only the writer thread (invariant 9). Lines that do not fit into the buffer are dropped, and a log line reports how many.
//! When the process ends it waits for the writer, for a second at most: see [`flush`].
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

/// Most bytes of lines that wait for the writer.
const BUFFER_BYTES_MAX: usize = 1024 * 1024;
/// Longest line of the log, in bytes. An error in a line may quote input of any length.
const LINE_BYTES_MAX: usize = 16 * 1024;
/// Longest time that a process waits for its last lines to be written.
const FLUSH_MAX: Duration = Duration::from_secs(1);
/// The WebSocket and Docker libraries log whole messages, with tokens, passwords and backends' variables.
const NEVER_LOGGED: [&str; 2] = ["tungstenite", "bollard"];
/// Audit lines are logged at any level, unless the filter names their target.
const AUDIT: &str = "holdfast::audit=info";
/// How long the writer thread rests after each write. To wake it costs more than to write a line, so lines that come in quick
/// succession are written together.
const REST: Duration = Duration::from_millis(5);
/// Stack of the writer thread, in bytes.
const STACK_BYTES: usize = 128 * 1024;

#[derive(Debug)]
struct Buffer {
    bytes: Vec<u8>,
    /// Lines that were dropped since the writer last took the buffer. While there are any, later lines are dropped too, so
    /// that the order is kept.
    dropped_lines: u64,
    /// Whether the writer is writing lines that it has taken.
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

/// Runs in the writer thread until the process ends.
fn write_all() {
    // SAFETY: descriptor 2 is standard error, and `ManuallyDrop` keeps it open. `io::stderr` would hold a lock that other
    // threads may need.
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

/// Writes everything, however long it takes, even if another program has made standard error non-blocking.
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
        // Called whenever the process ends, except by a signal or `_exit`.
        static AT_EXIT: Once = Once::new();
        AT_EXIT.call_once(|| {
            // SAFETY: the function does not unwind. If it cannot be registered, the last lines may be lost.
            let _ = unsafe { libc::atexit(flush_at_exit) };
        });
        let shown = format::shown(line);
        let mut buffer = buffer();
        // Only then can the writer be waiting. A notification is a system call even if no one waits.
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
        // An abridged JSON object is not valid, so it becomes the message of a new one.
        lines(&abridged(String::from_utf8_lossy(line).trim_end(), LINE_BYTES_MAX / 4));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What to log: a level, or a filter in the form of `RUST_LOG`, such as `info,openraft=error`.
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
        // The parser takes a word that is no level for the name of a module, and then logs nothing else.
        let given: Vec<&str> = given.into_iter().map(|word| level_of(word).unwrap_or(word)).collect();
        let has_level = given.iter().any(|word| word.trim().parse::<LevelFilter>().is_ok());
        let has_bare_word = given.iter().any(|word| !word.contains('='));
        let others = if has_bare_word && !has_level { "warn," } else { "" };
        let never = NEVER_LOGGED.map(|never| format!("{never}=off"));
        // Of two directives for one target the later one counts.
        EnvFilter::new(format!("{others}{AUDIT},{},{}", given.join(","), never.join(",")))
    }
}

/// The level that other programs mean by this word.
fn level_of(word: &str) -> Option<&'static str> {
    match word.trim().to_ascii_lowercase().as_str() {
        "warning" => Some("warn"),
        "err" | "critical" | "crit" | "fatal" => Some("error"),
        "notice" | "information" => Some("info"),
        "verbose" => Some("debug"),
        _ => None,
    }
}

/// Starts the program's log, which also shows panics. Only the first call has an effect.
pub fn start(filter: &Filter, format: Format) {
    allow_thread();
    format::set(format);
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter.directives())
        .with_ansi(format::has_colours(io::stderr().is_terminal(), |name| std::env::var_os(name)))
        .with_writer(|| BoundedLines)
        // The subscriber would report its own errors with `eprintln!`, which can panic.
        .log_internal_errors(false);
    // It fails only if there is a log already.
    let _ = match format {
        Format::Text => log.fmt_fields(format::EscapedFields).try_init(),
        Format::Json => log.json().flatten_event(true).with_span_list(false).try_init(),
    };
    // The standard library's hook would write to standard error directly, and could block.
    std::panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let backtrace = Backtrace::capture();
        let backtrace = match backtrace.status() {
            BacktraceStatus::Captured => format!("\n{backtrace}"),
            _ => String::new(),
        };
        let what = format!("thread {:?} {panic}", thread.name().unwrap_or("without a name"));
        // The first line break is the one between the location and the message.
        lines(&format!("{}{backtrace}", clean(&what.replacen('\n', " ", 1))));
    }));
}

/// Writes a line to stderr, outside the log. Escapes control characters, so the text may be untrusted.
pub fn line(text: &str) {
    lines(&clean(text));
}

/// As [`line()`], but keeps line breaks. The text must be our own or the operator's.
pub fn lines(text: &str) {
    // `Stderr` never fails.
    let _ = Stderr.write(format!("{}\n", format::plain_line(text)).as_bytes());
}

/// Allows the writer thread to start. A process that forks without `exec` must not do so after this.
pub fn allow_thread() {
    let mut buffer = buffer();
    buffer.may_start_thread = true;
    if !buffer.bytes.is_empty() {
        buffer.start_thread();
    }
}

/// Must be called first in a process that was forked without `exec` and does not fork itself. Drops the lines in the buffer,
/// which its parent writes.
pub fn forked() {
    let mut buffer = buffer();
    buffer.bytes.clear();
    buffer.dropped_lines = 0;
    drop(buffer);
    allow_thread();
}

/// Waits until everything is written, for a second at most. This happens by itself when `main` returns and on `exit`; call it
/// before `exec` and `_exit`.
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
