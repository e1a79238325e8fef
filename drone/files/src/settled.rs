//! Whether all writes that a file's stamp shows have been completed. Only then does a read of the file stay true while its stamp does.
//!
//! A write sets the file's times when it begins, and may take any length of time:
//!
//! | the write | how its end is known |
//! | --- | --- |
//! | through the page cache | it holds the file's lock, which a seek or a read then waits for |
//! | direct | the writers use no direct I/O, or no one has the file open for writing; a write in flight keeps it open |

use crate::listing::{Inode, Listing, Stamp, is_distant};
use crate::writers::Writers;
use rustix::fs::SeekFrom;
use std::cell::OnceCell;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// A file that has changed more recently is not examined, since it is likely to change again. It must exceed [`crate::listing::TICK`].
const QUIET: Duration = Duration::from_secs(1);
/// `libc` lacks it for some targets.
const F_SETSIG: libc::c_int = 10;

/// Judges the files of one pass. It asks the writers at most once.
pub(crate) struct Settled<'a> {
    writers: &'a dyn Writers,
    /// Any write that begins from now on changes their stamps.
    quiet: HashSet<Inode>,
    may_write_directly: OnceCell<bool>,
}

impl<'a> Settled<'a> {
    pub fn among(files: &[(u32, Stamp)], writers: &'a dyn Writers) -> Self {
        let quiet = files.iter().filter(|(_, stamp)| is_distant(stamp.changed, QUIET));
        Self {
            writers,
            quiet: quiet.map(|(_, stamp)| stamp.inode).collect(),
            may_write_directly: OnceCell::new(),
        }
    }

    /// Must be called before the file is read. It blocks.
    pub fn has(&self, file: &File, inode: Inode) -> bool {
        if !self.quiet.contains(&inode) {
            return false;
        }
        // XFS takes the lock for a read, and the other file systems for a seek. The results do not matter.
        let _ = rustix::fs::seek(file, SeekFrom::Data(0));
        let _ = file.read_at(&mut [0], 0);
        !self.may_write_directly.get_or_init(|| self.writers.may_write_directly()) || try_lease(file).is_ok()
    }
}

/// Whether a file below `dir` is known to be open for writing. A write by io_uring can outlive the process that has begun it. It blocks.
pub fn has_writers(dir: &Path) -> bool {
    let mut is_found = false;
    // A save reports what cannot be read.
    let _ = Listing::of(dir, || Ok(())).and_then(|listing| {
        listing.revisit(dir, &listing.files(), |location, stamp| {
            let lease = location.and_then(|location| location.open(stamp.inode)).map(|file| try_lease(&file));
            is_found |= matches!(lease, Ok(Err(error)) if error.kind() == ErrorKind::WouldBlock);
            Ok(())
        })
    });
    is_found
}

/// The kernel grants a read lease only if no one has the file open for writing. It needs `CAP_LEASE` for another user's file.
fn try_lease(file: &File) -> io::Result<()> {
    // Whoever opens the file meanwhile causes a signal. The default, SIGIO, would terminate this process; SIGURG is ignored.
    let steps =
        [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_RDLCK), (libc::F_SETLEASE, libc::F_UNLCK)];
    for (command, number) in steps {
        // SAFETY: these commands take a number, and the descriptor is open.
        if unsafe { libc::fcntl(file.as_raw_fd(), command, number) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}
