//! The backend's output: read through a pipe, kept in two files of bounded size.
//!
//! ```text
//!   backend ──pipe──▶ guard's loop ──bounded buffer──▶ writer thread ──▶ output.log ──full──▶ output.log.1
//! ```
//!
//! The loop never touches the disk or waits for the thread. A full buffer applies backpressure to the pipe,
//! so a burst is kept whole. After `STALL_TIMEOUT` the disk counts as stuck: the oldest output is dropped,
//! and a line says how much. The files keep between one and two times [`FILE_BYTES_MAX`].

use crate::processes::if_there;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The size limit of each of a backend's two log files, the current and the rotated one.
pub const FILE_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The size to which a running backend's output is cut when all backends' output is too large.
pub const KEPT_BYTES: u64 = 64 * 1024;
/// The prefix of the warning that starts the output if the backend's command looks wrong.
pub const WARNING_PREFIX: &str = "holdfast: warning: ";
const BUFFER_BYTES_MAX: usize = 256 * 1024;
/// How long a full buffer may block the backend.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the guard's main loop checks a full output buffer for room.
pub(super) const BACKED_UP_POLL_MS: i32 = 2;
const CHUNK_BYTES: usize = 16 * 1024;
/// The most bytes to read from the output pipe before the guard checks the backend's deadline again.
const READ_BYTES_MAX: usize = 256 * 1024;
/// How long an exiting guard waits for the last output to be written.
const FLUSH_MAX: Duration = Duration::from_secs(1);
const STACK_BYTES: usize = 128 * 1024;

#[derive(Debug)]
pub(super) struct Output {
    pipe: io::PipeReader,
    ended: bool,
    shared: Arc<OutputQueue>,
}

#[derive(Debug, Default)]
struct OutputQueue {
    buffer: Mutex<Buffer>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Buffer {
    bytes: Vec<u8>,
    /// The bytes dropped since the writer last emptied the buffer.
    dropped: u64,
    /// When the buffer ran out of room for another chunk.
    full_since: Option<Instant>,
    is_writing: bool,
    /// True if the writer thread could not be started, so that all output is dropped.
    has_no_writer: bool,
}

impl OutputQueue {
    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Buffer {
    /// Appends output, dropping the oldest bytes if the buffer is full.
    fn push(&mut self, bytes: &[u8]) {
        if self.has_no_writer {
            return;
        }
        let surplus = (self.bytes.len() + bytes.len()).saturating_sub(BUFFER_BYTES_MAX);
        let old = surplus.min(self.bytes.len());
        self.bytes.drain(..old);
        let new = surplus - old;
        self.bytes.extend_from_slice(bytes.get(new..).unwrap_or_default());
        self.dropped += surplus as u64;
        if self.bytes.len() + CHUNK_BYTES > BUFFER_BYTES_MAX {
            self.full_since.get_or_insert_with(Instant::now);
        }
    }
}

impl Output {
    /// Creates the pipe, and returns its writing end for the backend.
    pub(super) fn new() -> io::Result<(Self, io::PipeWriter)> {
        let (pipe, writer) = io::pipe()?;
        // Only the reading end is non-blocking, since a backend expects its writes to block.
        fcntl(&pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        Ok((Self { pipe, ended: false, shared: Arc::default() }, writer))
    }

    /// Starts the thread that writes to `log`. Call this after all forks and after `leave_namespace`: Linux
    /// refuses to create a thread while a process's new children would go into another PID namespace.
    pub(super) fn write_to(&self, log: &Path) {
        let shared = Arc::clone(&self.shared);
        let log = Log::new(log.to_owned());
        let write = move || write_all(&shared, log);
        if let Err(e) = thread::Builder::new().stack_size(STACK_BYTES).spawn(write) {
            crate::log::log_line(&format!("no thread to write the backend's output, which is dropped: {e}"));
            self.shared.lock().has_no_writer = true;
        }
    }

    /// Logs why the backend was not started. Discards any warning in the pipe, which would only say the same.
    pub(super) fn note_failed_start(&mut self, problem: &str) {
        let _ = self.pipe.read(&mut [0; CHUNK_BYTES]);
        self.shared.lock().push(format!("holdfast: not started: {problem}\n").as_bytes());
        self.shared.changed.notify_all();
    }

    /// Returns the descriptor to poll, or -1 (which poll(2) ignores) after EOF.
    pub(super) fn poll_fd(&self) -> RawFd {
        if self.ended { -1 } else { self.pipe.as_raw_fd() }
    }

    /// Returns true while backpressure applies: the pipe is not read until the writer catches up.
    pub(super) fn is_backed_up(&self) -> bool {
        self.shared.lock().full_since.is_some_and(|since| since.elapsed() < STALL_TIMEOUT)
    }

    /// Moves a bounded amount of output from the pipe to the buffer, without blocking.
    pub(super) fn take(&mut self) {
        let mut taken = 0;
        let mut chunk = [0u8; CHUNK_BYTES];
        while !self.ended && taken < READ_BYTES_MAX && !self.is_backed_up() {
            match self.pipe.read(&mut chunk) {
                Ok(0) => self.ended = true,
                Ok(read) => {
                    taken += read;
                    self.shared.lock().push(chunk.get(..read).unwrap_or_default());
                    self.shared.changed.notify_all();
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return,
                Err(e) => {
                    crate::log::log_line(&format!("cannot read the backend's output: {e}"));
                    self.ended = true;
                }
            }
        }
    }

    /// Drains the pipe after the backend has ended, and waits up to `FLUSH_MAX` for the writer.
    pub(super) fn finish(mut self) {
        let until = Instant::now() + FLUSH_MAX;
        self.flush(until);
        // Don't wait for EOF: a process outside the backend may hold the pipe, and even write to it.
        self.take();
        self.flush(until);
    }

    fn flush(&self, until: Instant) {
        let mut buffer = self.shared.lock();
        while (buffer.is_writing || !buffer.bytes.is_empty()) && !buffer.has_no_writer {
            let Some(wait) = until.checked_duration_since(Instant::now()) else { return };
            buffer = self.shared.changed.wait_timeout(buffer, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

fn write_all(shared: &OutputQueue, mut log: Log) {
    loop {
        let mut buffer = shared.lock();
        buffer.is_writing = false;
        shared.changed.notify_all();
        while buffer.bytes.is_empty() {
            buffer = shared.changed.wait(buffer).unwrap_or_else(PoisonError::into_inner);
        }
        buffer.is_writing = true;
        buffer.full_since = None;
        let bytes = std::mem::take(&mut buffer.bytes);
        let dropped = std::mem::take(&mut buffer.dropped);
        drop(buffer);
        log.append(&bytes, dropped);
    }
}

#[derive(Debug)]
struct Log {
    path: PathBuf,
    file: Option<File>,
    /// The bytes of output lost since the last successful write.
    lost: u64,
}

pub fn older(log: &Path) -> PathBuf {
    log.with_extension("log.1")
}

impl Log {
    fn new(path: PathBuf) -> Self {
        Self { path, file: None, lost: 0 }
    }

    fn append(&mut self, bytes: &[u8], dropped: u64) {
        self.lost += dropped;
        let mut written = 0;
        if self.try_append(bytes, &mut written).is_err() {
            self.lost += (bytes.len() - written) as u64;
            // Reopen the file next time: it may have been removed, or its file system may recover.
            self.file = None;
        }
    }

    fn try_append(&mut self, bytes: &[u8], written: &mut usize) -> io::Result<()> {
        if self.lost > 0 {
            let note = format!(
                "[holdfast: {} bytes of output were lost here: the disk was slow or full]\n",
                self.lost
            );
            self.write_across_rotations(note.as_bytes(), &mut 0)?;
            self.lost = 0;
        }
        self.write_across_rotations(bytes, written)
    }

    fn write_across_rotations(&mut self, bytes: &[u8], written: &mut usize) -> io::Result<()> {
        while let Some(rest) = bytes.get(*written..).filter(|rest| !rest.is_empty()) {
            *written += self.write(rest)?;
        }
        Ok(())
    }

    /// Writes as much of `bytes` as fits, and rotates a full file, at a line break if possible.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut file = match self.file.take() {
            Some(file) => file,
            None => open(OpenOptions::new().create(true).append(true), &self.path)?,
        };
        // Check the size each time, since the drone may have truncated the file.
        let room = FILE_BYTES_MAX.saturating_sub(file.metadata()?.len());
        let room = usize::try_from(room).unwrap_or(usize::MAX);
        let mut part = bytes.get(..room.min(bytes.len())).unwrap_or_default();
        if part.len() < bytes.len() {
            if let Some(line_end) = part.iter().rposition(|byte| *byte == b'\n') {
                part = part.get(..=line_end).unwrap_or_default();
            }
            file.write_all(part)?;
            self.file = Some(self.rotate(file)?);
            return Ok(part.len());
        }
        file.write_all(part)?;
        self.file = Some(file);
        Ok(part.len())
    }

    /// Rotates the log. The path exists at all times, so that a reader can follow it.
    fn rotate(&self, full: File) -> io::Result<File> {
        let older = older(&self.path);
        let new = self.path.with_extension("log.new");
        let rotated = || -> io::Result<File> {
            if_there(fs::remove_file(&older))?;
            let file = open(OpenOptions::new().create(true).append(true).truncate(false), &new)?;
            if fs::hard_link(&self.path, &older).is_err() {
                // Without hard links, rename instead. The path is then missing for a moment.
                fs::rename(&self.path, &older)?;
            }
            fs::rename(&new, &self.path)?;
            Ok(file)
        };
        rotated().or_else(|_| {
            // If rotation fails, truncate the file to keep it bounded.
            full.set_len(0)?;
            Ok(full)
        })
    }
}

/// Empties `file`, a running backend's log, and writes its last lines to `older`, the rotated log. The two
/// may be the same path. The guard opens the current log for appending, so it continues at the new end.
pub fn shorten(file: &Path, older: &Path) -> io::Result<()> {
    let mut full = open(OpenOptions::new().read(true).write(true), file)?;
    let surplus = full.metadata()?.len().saturating_sub(KEPT_BYTES);
    full.seek(SeekFrom::Start(surplus))?;
    let mut last = Vec::new();
    // Bound the read, since the guard may still be appending.
    (&full).take(2 * KEPT_BYTES).read_to_end(&mut last)?;
    full.set_len(0)?;
    let line =
        if surplus > 0 { last.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1) } else { 0 };
    let aside = older.with_extension("short");
    let mut short = open(OpenOptions::new().create(true).write(true).truncate(true), &aside)?;
    short.write_all(last.get(line..).unwrap_or_default())?;
    fs::rename(aside, older)
}

fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    options.mode(0o600).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_bounded_whole_lines_and_hold_the_last_output() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("output.log");
        let mut log = Log::new(path.clone());
        let line = |n: usize| format!("{n:0>1023}\n").into_bytes();
        let lines = 3 * usize::try_from(FILE_BYTES_MAX).unwrap() / 1_024 + 17;
        for n in 0..lines {
            log.append(&line(n), 0);
        }
        let text = [fs::read(older(&path)).unwrap(), fs::read(&path).unwrap()].concat();
        assert!(text.len() as u64 >= FILE_BYTES_MAX && text.len() as u64 <= 2 * FILE_BYTES_MAX);
        assert_eq!(text.len() % 1_024, 0, "whole lines");
        for (at, found) in text.chunks(1_024).rev().enumerate() {
            assert_eq!(found, line(lines - 1 - at));
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    /// Writes a chunk more than the buffer holds, while no thread empties it.
    fn overfilled() -> Output {
        let (mut output, mut backend) = Output::new().unwrap();
        for _ in 0..=BUFFER_BYTES_MAX / CHUNK_BYTES {
            backend.write_all(&[b'x'; CHUNK_BYTES]).unwrap();
            output.take();
        }
        output
    }

    #[test]
    fn a_burst_is_kept_whole_although_the_writer_is_late() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let output = overfilled();
        output.write_to(log.path());
        output.finish();
        assert_eq!(fs::read(log.path()).unwrap().len(), BUFFER_BYTES_MAX + CHUNK_BYTES);
    }

    #[test]
    fn a_stuck_writer_holds_up_the_backend_only_until_the_timeout() {
        let mut output = overfilled();
        thread::sleep(STALL_TIMEOUT);
        output.take();
        assert!(output.ended);
        assert_eq!(output.shared.lock().dropped, CHUNK_BYTES as u64);
    }

    #[test]
    fn what_has_no_room_is_dropped_the_oldest_first_and_that_is_said() {
        let mut buffer = Buffer::default();
        buffer.push(b"old");
        buffer.push(&vec![b'x'; BUFFER_BYTES_MAX - 1]);
        assert_eq!((buffer.bytes.len(), buffer.dropped, buffer.bytes[0]), (BUFFER_BYTES_MAX, 2, b'd'));
        buffer.push(&vec![b'y'; BUFFER_BYTES_MAX + 5]);
        assert_eq!((buffer.bytes.len(), buffer.dropped), (BUFFER_BYTES_MAX, 2 + BUFFER_BYTES_MAX as u64 + 5));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("output.log");
        let mut log = Log::new(path.clone());
        log.append(b"last words\n", buffer.dropped);
        let text = fs::read_to_string(path).unwrap();
        assert!(text.starts_with("[holdfast: 262151 bytes of output were lost here"), "{text}");
        assert!(text.ends_with("]\nlast words\n"), "{text}");
    }

    #[test]
    fn the_note_about_lost_output_is_whole_across_a_rotation() {
        for room in [0, 10] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("output.log");
            File::create(&path).unwrap().set_len(FILE_BYTES_MAX - room).unwrap();
            Log::new(path.clone()).append(b"kept\n", 5);
            let text = fs::read_to_string(older(&path)).unwrap() + &fs::read_to_string(&path).unwrap();
            assert_eq!(
                text.trim_start_matches('\0'),
                "[holdfast: 5 bytes of output were lost here: the disk was slow or full]\nkept\n",
                "with room for {room} bytes"
            );
        }
    }

    #[test]
    fn of_output_that_is_shortened_the_last_lines_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("output.log");
        let mut log = Log::new(path.clone());
        for n in 0..20_000 {
            log.append(format!("line {n}\n").as_bytes(), 0);
        }
        shorten(&path, &older(&path)).unwrap();
        log.append(b"and on\n", 0);
        let kept = fs::read_to_string(older(&path)).unwrap();
        assert!(kept.starts_with("line ") && kept.ends_with("\nline 19999\n"), "{kept}");
        assert!(kept.len() as u64 > KEPT_BYTES - 20 && kept.len() as u64 <= KEPT_BYTES);
        assert_eq!(fs::read_to_string(&path).unwrap(), "and on\n");
        shorten(&older(&path), &older(&path)).unwrap();
        assert_eq!(fs::read_to_string(older(&path)).unwrap(), kept);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_log_that_cannot_be_written_loses_output_and_goes_on_when_it_can() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("missing/output.log");
        let mut log = Log::new(path.clone());
        log.append(b"lost\n", 0);
        fs::create_dir(path.parent().unwrap()).unwrap();
        log.append(b"kept\n", 0);
        let text = fs::read_to_string(path).unwrap();
        assert!(text.starts_with("[holdfast: 5 bytes") && text.ends_with("kept\n"), "{text}");
    }
}
