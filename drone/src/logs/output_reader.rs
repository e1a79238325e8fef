//! Reads a backend's output from its log files, like `tail` and `tail -f`.

use crate::disk::data_dir::BackendsDir;
use holdfast_guard::output::older;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::thread;
use std::time::Duration;
use tokio::sync::mpsc;

/// How far back from the end of the output the last lines are searched for.
pub const TAIL_BYTES_MAX: u64 = 1024 * 1024;
const CHUNK_BYTES: u64 = 32 * 1024;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A stream of output chunks, which ends with an error if reading fails.
pub type Output = mpsc::Receiver<io::Result<Vec<u8>>>;

/// Streams the last `lines` lines of a backend's output. With `follow`, continues until the backend ends.
pub fn read(dirs: BackendsDir, backend: String, lines: usize, follow: bool) -> Output {
    let (sender, output) = mpsc::channel(1);
    // Read on a blocking thread, since the disk may hang.
    tokio::task::spawn_blocking(move || {
        if let Err(error) = read_to(&dirs, &backend, lines, follow, &sender) {
            let _ = sender.blocking_send(Err(error));
        }
    });
    output
}

/// Runs `read` on a blocking thread, and returns its result as a single chunk.
pub fn read_whole(read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static) -> Output {
    let (sender, output) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || sender.blocking_send(read()).is_ok());
    output
}

fn read_to(
    dirs: &BackendsDir,
    backend: &str,
    lines: usize,
    follow: bool,
    sender: &mpsc::Sender<io::Result<Vec<u8>>>,
) -> io::Result<()> {
    let path = dirs.output_log(backend);
    let mut file = match open(&path) {
        Ok(mut file) => {
            let last = last_lines(&mut file, &older(&path), lines)?;
            if sender.blocking_send(Ok(last)).is_err() {
                return Ok(());
            }
            file
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Err(_) if follow && dirs.is_guarded(backend) => {
            let Some(file) = wait_for_first_output(dirs, backend, sender)? else { return Ok(()) };
            file
        }
        Err(_) => {
            return Err(io::Error::new(ErrorKind::NotFound, "it has written nothing yet, or it was removed"));
        }
    };
    while follow && !sender.is_closed() {
        // Check whether the backend has ended before reading, so that its last writes are not missed.
        let is_over = !dirs.is_guarded(backend);
        copy(&mut file, sender)?;
        let present = match open(&path) {
            // On a file system without hard links, the log is briefly missing while the guard rotates it.
            Err(error) if error.kind() == ErrorKind::NotFound && !is_over => {
                thread::sleep(POLL_INTERVAL);
                continue;
            }
            present => present?,
        };
        if present.metadata()?.ino() != file.metadata()?.ino() {
            // The guard has rotated the log, so finish the old file and switch to the new one.
            copy(&mut file, sender)?;
            file = present;
            continue;
        }
        if is_over {
            break;
        }
        if file.metadata()?.len() < file.stream_position()? {
            // The drone has truncated the log, so start from its beginning.
            file.seek(SeekFrom::Start(0))?;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Waits for the guard to create the output log. Returns `None` if the backend ends or the receiver closes.
fn wait_for_first_output(
    dirs: &BackendsDir,
    backend: &str,
    sender: &mpsc::Sender<io::Result<Vec<u8>>>,
) -> io::Result<Option<File>> {
    // Send an empty chunk, so that the controller's request does not time out.
    let _ = sender.blocking_send(Ok(Vec::new()));
    loop {
        let is_over = sender.is_closed() || !dirs.is_guarded(backend);
        match open(&dirs.output_log(backend)) {
            Ok(file) => return Ok(Some(file)),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Err(_) if is_over => return Ok(None),
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

/// Sends the rest of `file`, stopping early if the receiver is dropped.
fn copy(file: &mut File, sender: &mpsc::Sender<io::Result<Vec<u8>>>) -> io::Result<()> {
    loop {
        let mut chunk = Vec::new();
        file.take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        if chunk.is_empty() || sender.blocking_send(Ok(chunk)).is_err() {
            return Ok(());
        }
    }
}

/// Returns the last `lines` lines of `older` (if it exists) plus `file`, leaving `file` at its end.
fn last_lines(file: &mut File, older: &Path, lines: usize) -> io::Result<Vec<u8>> {
    let mut last = end_of(file, TAIL_BYTES_MAX)?;
    if line_starts(&last).nth(lines).is_none() {
        let room = TAIL_BYTES_MAX.saturating_sub(last.len() as u64);
        match open(older) {
            // Skip the older log if it is the same file as the current one, as it is during a rotation.
            Ok(mut older) if older.metadata()?.ino() != file.metadata()?.ino() => {
                let mut before = end_of(&mut older, room)?;
                before.append(&mut last);
                last = before;
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(tail(last, lines))
}

pub fn tail(mut text: Vec<u8>, lines: usize) -> Vec<u8> {
    let begin = if lines == 0 { text.len() } else { line_starts(&text).nth(lines - 1).unwrap_or(0) };
    text.split_off(begin)
}

fn end_of(file: &mut File, bytes_max: u64) -> io::Result<Vec<u8>> {
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(bytes_max)))?;
    let mut end = Vec::new();
    file.take(length.min(bytes_max)).read_to_end(&mut end)?;
    Ok(end)
}

/// Returns the start offsets of all lines except the first, in reverse order.
fn line_starts(text: &[u8]) -> impl Iterator<Item = usize> + '_ {
    let ends = text.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
    ends.map(|(at, _)| at + 1).filter(|start| *start < text.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::data_dir::DataDir;
    use std::fs;
    use std::io::Write;

    async fn rest(mut output: Output) -> String {
        let mut text = Vec::new();
        while let Some(piece) = output.recv().await {
            text.extend(piece.unwrap());
        }
        String::from_utf8(text).unwrap()
    }

    #[tokio::test]
    async fn the_last_lines_are_found_in_both_files() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        dirs.create("ba").unwrap();
        let path = dirs.output_log("ba");
        fs::write(&path, "c\nd\ne").unwrap();
        let last = |lines| read(dirs.clone(), "ba".into(), lines, false);
        assert_eq!(rest(last(9)).await, "c\nd\ne");
        fs::write(older(&path), "a\nb\n").unwrap();
        for (lines, expected) in [(0, ""), (1, "e"), (3, "c\nd\ne"), (4, "b\nc\nd\ne"), (9, "a\nb\nc\nd\ne")]
        {
            assert_eq!(rest(last(lines)).await, expected, "{lines}");
        }
        let missing = read(dirs.clone(), "bb".into(), 1, true).recv().await;
        assert!(matches!(missing, Some(Err(error)) if error.kind() == ErrorKind::NotFound));
    }

    #[tokio::test]
    async fn following_a_quiet_backend_yields_all_of_its_first_output() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        for (backend, text) in [("ba", "one\ntwo\nthree\n"), ("bb", "")] {
            let guard = BackendsDir::open_guard_log(&dirs.create(backend).unwrap()).unwrap();
            let mut output = read(dirs.clone(), backend.into(), 1, true);
            assert_eq!(output.recv().await.unwrap().unwrap(), b"");
            if !text.is_empty() {
                fs::write(dirs.output_log(backend), text).unwrap();
            }
            drop(guard);
            assert_eq!(rest(output).await, text);
        }
    }

    #[tokio::test]
    async fn output_is_followed_over_a_new_file_until_the_guard_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        let paths = dirs.create("ba").unwrap();
        let guard = BackendsDir::open_guard_log(&paths).unwrap();
        let path = dirs.output_log("ba");
        fs::write(&path, "one\n").unwrap();
        let mut output = read(dirs.clone(), "ba".into(), 1, true);
        assert_eq!(output.recv().await.unwrap().unwrap(), b"one\n");
        let mut file = OpenOptions::new().append(true).open(&path).unwrap();
        file.write_all(b"two\n").unwrap();
        fs::rename(&path, older(&path)).unwrap();
        assert_eq!(output.recv().await.unwrap().unwrap(), b"two\n");
        // The reader finds no file at the path.
        tokio::time::sleep(2 * POLL_INTERVAL).await;
        fs::write(&path, "three\n").unwrap();
        drop(guard);
        assert_eq!(rest(output).await, "three\n");
    }
}
