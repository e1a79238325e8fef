//! Starts or adopts a guard's process, and writes to it.

use super::guard_program::GuardProgram;
use super::leftovers::{ChildRegistry, KnownGuard};
use super::vfork;
use crate::disk::data_dir::{BackendPaths, BackendsDir};
use crate::inherited::adopt::{Link, ProcessHandle};
use holdfast_guard::{Arm, GUARD_ARGUMENT, line};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tokio::io::{AsyncBufRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::task::spawn_blocking;

/// Returns a backend's paths and opens its guard's log, on a separate thread because the disk may hang.
pub(super) async fn open_guard_log(dirs: &BackendsDir, backend: &str) -> io::Result<(BackendPaths, File)> {
    let dirs = dirs.clone();
    let backend = backend.to_owned();
    let opened = spawn_blocking(move || {
        let paths = dirs.create(&backend)?;
        let log = BackendsDir::open_guard_log(&paths)?;
        Ok((paths, log))
    });
    opened.await.map_err(io::Error::other)?
}

pub(super) struct Guard {
    pub(super) process: ProcessHandle,
    /// Set if the guard is this drone's child. Dropping it reaps the guard.
    pub(super) known: Option<KnownGuard>,
    /// The stream for updates, or `None` once the guard has stopped reading.
    pub(super) input: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    pub(super) output: Box<dyn AsyncBufRead + Send + Unpin>,
    pub(super) arm_line: Vec<u8>,
    pub(super) isolated_port: Option<u16>,
}

impl Guard {
    /// Starts the [`GuardProgram`] if possible, or else `program`. The guard does nothing until it is armed.
    pub(super) fn start(
        family: &ChildRegistry,
        program: &Path,
        backend: &str,
        log: File,
        arm: &Arm,
    ) -> io::Result<Self> {
        let arm_line = line(arm)?;
        let (stdin, input) = io::pipe()?;
        let (output, stdout) = io::pipe()?;
        let input = pipe::Sender::from_owned_fd(input.into())?;
        let output = pipe::Receiver::from_owned_fd(output.into())?;
        // Give the guard its log as stderr. If it inherited ours, it would keep that open after we exit.
        let streams = [stdin.into(), stdout.into(), log.into()];
        let small = GuardProgram::found();
        let exec = prepare_exec(small, program, backend)?;
        let kept = small.map(GuardProgram::descriptor);
        // SAFETY: `exec` makes only system calls.
        let known = family.spawn(|| unsafe { vfork::spawn(streams, kept, exec) })?;
        Ok(Self {
            // If no pidfd can be opened, the early return closes the guard's stdin, which makes it exit.
            process: ProcessHandle::new(known.pid)?,
            known: Some(known),
            input: Some(Box::new(input)),
            output: Box::new(BufReader::new(output)),
            arm_line,
            isolated_port: arm.port.map(|address| address.port()),
        })
    }

    /// Wraps the connection to an earlier drone's guard, which is already armed.
    pub(super) fn adopted(link: Link) -> Self {
        let Link { reader, writer, process, hello } = link;
        Self {
            process,
            known: None,
            input: Some(Box::new(writer)),
            output: Box::new(reader),
            arm_line: Vec::new(),
            isolated_port: hello.isolated_port,
        }
    }
}

/// Returns the closure that execs the guard in the child. A failed exec looks like a guard that has died.
fn prepare_exec(
    small: Option<&'static GuardProgram>,
    program: &Path,
    backend: &str,
) -> io::Result<impl Fn() + Send + use<>> {
    const FAILED: &[u8] = b"the guard's program cannot be run\n";
    let program = CString::new(program.as_os_str().as_bytes())?;
    let role = CString::new(GUARD_ARGUMENT)?;
    let backend = CString::new(backend)?;
    Ok(move || {
        // `argv[0]` is the name that the process list shows.
        let arguments = [c"holdfast-drone".as_ptr(), role.as_ptr(), backend.as_ptr(), std::ptr::null()];
        // SAFETY: the arguments are C strings that the closure owns, followed by a null pointer.
        unsafe {
            if let Some(small) = small {
                small.exec(&arguments);
            }
            libc::execv(program.as_ptr(), arguments.as_ptr());
            libc::write(libc::STDERR_FILENO, FAILED.as_ptr().cast(), FAILED.len());
        }
    })
}

/// Writes a prefix of `unsent` to the guard, and removes it from `unsent`. Cancel-safe.
pub(super) async fn send_part(
    pipe: &mut Option<Box<dyn AsyncWrite + Send + Unpin>>,
    unsent: &mut Vec<u8>,
) -> io::Result<()> {
    if let Some(pipe) = pipe {
        let sent = pipe.write(unsent.as_slice()).await?;
        unsent.drain(..sent);
    }
    Ok(())
}
