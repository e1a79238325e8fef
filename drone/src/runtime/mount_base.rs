//! Identifies the storage behind `--mount-base`, to warn operators when a pool's drones do not share it.
//!
//! The first drone writes a random id to a marker file in the base. Each drone registers with that id as a
//! label, and the command line compares the labels.

use crate::disk::small_files;
use crate::random_id::random_id;
use holdfast_agent::Content;
use holdfast_api::drone::MOUNT_BASE_UNKNOWN;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// The name of the storage id's file in `--mount-base`. No path of a `mount` can begin with `@.`.
const MARKER: &str = "@.holdfast-id";
const ID_DIGITS: usize = 32;
/// Interval between reads of the storage id's file while another drone has created but not yet written it.
const REREAD_EVERY: Duration = Duration::from_millis(20);

/// Returns the canonical base and its storage id within `wait`, even if the file system hangs. Fails if the
/// base is not a directory. Never creates it, since it may be an unmounted network file system.
pub fn examine(base: &Path, wait: Duration) -> io::Result<(PathBuf, io::Result<String>)> {
    let (given, reread_until) = (base.to_owned(), Instant::now() + wait / 2);
    let examined = within(wait, move || {
        let base = given.canonicalize()?;
        if !base.is_dir() {
            return Err(ErrorKind::NotADirectory.into());
        }
        let id = id(&base.join(MARKER), reread_until);
        Ok((base, id))
    });
    examined.unwrap_or_else(|e| Ok((base.to_owned(), Err(e))))
}

/// Formats the storage id, or the error from reading it, as the drone's label.
pub fn label(id: io::Result<String>) -> String {
    id.unwrap_or_else(|e| format!("{MOUNT_BASE_UNKNOWN}{e}"))
}

/// Runs `work` on a new thread, which is abandoned if it takes longer than `wait`.
pub(crate) fn within<T: Send + 'static>(
    wait: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, done) = mpsc::channel();
    thread::Builder::new().spawn(move || sender.send(work()).is_ok())?;
    done.recv_timeout(wait).map_err(|_| io::Error::other(format!("no response within {wait:?}")))
}

/// Reads the storage id from `marker`. Creates that file exclusively, so that racing drones get the same id.
fn id(marker: &Path, reread_until: Instant) -> io::Result<String> {
    let created = File::create_new(marker).and_then(|mut file| {
        let written = file.write_all(format!("{}\n", random_id()).as_bytes()).and_then(|()| file.sync_all());
        // Remove the new id file if the write fails, or it would stay empty forever.
        written.inspect_err(|_| drop(fs::remove_file(marker)))
    });
    loop {
        match (small_files::read(marker, 2 * ID_DIGITS as u64)?, &created) {
            (Content::Bytes(bytes), _) => {
                let id = bytes.trim_ascii();
                if id.len() == ID_DIGITS && id.iter().all(u8::is_ascii_hexdigit) {
                    return Ok(String::from_utf8_lossy(id).into_owned());
                }
            }
            (Content::None, Err(e)) if e.kind() != ErrorKind::AlreadyExists => {
                return Err(io::Error::other(format!("{MARKER} cannot be created: {e}")));
            }
            _ => {}
        }
        if Instant::now() >= reread_until {
            return Err(io::Error::other(format!("{MARKER} holds no id and should be removed")));
        }
        thread::sleep(REREAD_EVERY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn label_of(base: &Path) -> String {
        label(examine(base, TIMEOUT).unwrap().1)
    }

    #[test]
    fn drones_that_start_together_agree_on_one_id_for_each_base() {
        let (base, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let together = Barrier::new(8);
        let start = || {
            together.wait();
            label_of(base.path())
        };
        let ids =
            thread::scope(|scope| [(); 8].map(|()| scope.spawn(start)).map(|drone| drone.join().unwrap()));
        assert!(ids.iter().all(|id| *id == ids[0] && id.len() == ID_DIGITS), "{ids:?}");
        assert_ne!(label_of(other.path()), ids[0]);
    }

    #[test]
    fn a_base_that_cannot_be_identified_says_why() {
        let base = tempfile::tempdir().unwrap();
        let missing = base.path().join("not-mounted");
        assert_eq!(examine(&missing, TIMEOUT).unwrap_err().kind(), ErrorKind::NotFound);
        assert!(!missing.exists());
        // Not even root can create a file there.
        assert!(label_of(Path::new("/proc")).starts_with("unknown: @.holdfast-id cannot be created: "));
        let marker = base.path().join(MARKER);
        fs::write(&marker, "").unwrap();
        assert!(label(id(&marker, Instant::now())).ends_with("holds no id and should be removed"));
    }

    #[test]
    fn a_base_that_hangs_is_not_waited_for() {
        let (_held, never) = mpsc::channel::<()>();
        let waited = within(Duration::from_millis(10), move || never.recv());
        assert_eq!(waited.unwrap_err().to_string(), "no response within 10ms");
    }
}
