//! A guard's process, as the drone starts or adopts it, and what is sent to it.

use super::guard_program::GuardProgram;
use super::leftovers::{Family, KnownGuard};
use crate::adopt::{AdoptedProcess, Link};
use crate::data_dir::{BackendPaths, BackendsDir};
use holdfast_guard::{Arm, GUARD_ARGUMENT, PROTOCOL_VERSION_ACKNOWLEDGES, line};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Stdio;
use tokio::io::{AsyncBufRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;

/// A guard's process.
pub(super) enum GuardProcess {
    /// Started by this drone.
    Child(Box<Child>),
    /// Started by an earlier one.
    Adopted(AdoptedProcess),
}

impl GuardProcess {
    /// Its number, unless it has been reaped.
    pub(super) fn pid(&self) -> Option<i32> {
        match self {
            Self::Child(child) => child.id().map(u32::cast_signed),
            Self::Adopted(process) => Some(process.pid()),
        }
    }

    pub(super) fn start_kill(&mut self) -> io::Result<()> {
        match self {
            Self::Child(child) => child.start_kill(),
            Self::Adopted(process) => process.kill(),
        }
    }

    pub(super) async fn wait(&mut self) -> io::Result<()> {
        match self {
            Self::Child(child) => child.wait().await.map(drop),
            Self::Adopted(process) => process.ended().await,
        }
    }
}

/// The paths of a backend, and its guard's log, opened. The disk may hang, so no thread waits for it that others need.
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

/// A guard, and how it is talked to.
pub(super) struct Guard {
    pub(super) process: GuardProcess,
    /// Dropped after it was reaped, if it is a child.
    pub(super) known: Option<KnownGuard>,
    /// `None` when the guard stops reading.
    pub(super) input: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    /// Its reports.
    pub(super) output: Box<dyn AsyncBufRead + Send + Unpin>,
    /// What is said first: the line that arms it.
    pub(super) arm_line: Vec<u8>,
    /// It answers updates. Guards of the first protocol don't.
    pub(super) acknowledges: bool,
    /// The port of its backend, if that is isolated.
    pub(super) isolated_port: Option<u16>,
}

impl Guard {
    /// Starts one: the [`GuardProgram`] if it can, or else `program`. It does nothing before it has got the line that arms it.
    pub(super) fn start(
        family: &Family,
        program: &Path,
        backend: &str,
        log: File,
        arm: &Arm,
    ) -> io::Result<Self> {
        let arm_line = line(arm)?;
        let mut command = Command::new(program);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Not the drone's: a process that waits for the end of a killed drone's output must not wait for its guards.
            .stderr(log)
            // Ctrl-C at the drone's terminal is for the drone alone.
            .process_group(0);
        // The first is its name in the list of processes.
        exec_unawaited(&mut command, program, ["holdfast-drone", GUARD_ARGUMENT, backend])?;
        let (mut child, known) = family.spawn(&mut command)?;
        // Both are piped. Without them it would end by itself.
        let (Some(input), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(io::Error::other("it has no pipes"));
        };
        Ok(Self {
            process: GuardProcess::Child(Box::new(child)),
            known: Some(known),
            input: Some(Box::new(input)),
            output: Box::new(BufReader::new(output)),
            arm_line,
            acknowledges: true,
            isolated_port: arm.port.map(|address| address.port()),
        })
    }

    /// An earlier drone's. It has been armed long since.
    pub(super) fn adopted(link: Link) -> Self {
        let Link { reader, writer, process, hello } = link;
        Self {
            process: GuardProcess::Adopted(process),
            known: None,
            input: Some(Box::new(writer)),
            output: Box::new(reader),
            arm_line: Vec::new(),
            acknowledges: hello.version >= PROTOCOL_VERSION_ACKNOWLEDGES,
            isolated_port: hello.isolated_port,
        }
    }
}

/// Makes `spawn` return before the exec, which a hanging disk can delay forever: the locks that are held meanwhile are needed
/// for every renewal. `spawn` waits until the child has closed a pipe, so the child closes it first, with everything else that
/// it has of the drone. An exec that fails then looks like a guard that has died.
fn exec_unawaited(command: &mut Command, program: &Path, arguments: [&str; 3]) -> io::Result<()> {
    const FAILED: &[u8] = b"the guard's program cannot be run\n";
    let program = CString::new(program.as_os_str().as_bytes())?;
    let [name, first, second] = arguments.map(CString::new);
    let name = name?;
    let first = first?;
    let second = second?;
    let small = GuardProgram::found();
    // SAFETY: only system calls between fork and exec, on strings that the closure owns. It never returns.
    unsafe {
        command.pre_exec(move || {
            let arguments = [name.as_ptr(), first.as_ptr(), second.as_ptr(), std::ptr::null()];
            if let Some(small) = small {
                small.exec(&arguments);
            }
            libc::syscall(libc::SYS_close_range, libc::STDERR_FILENO + 1, u32::MAX, 0u32);
            libc::execv(program.as_ptr(), arguments.as_ptr());
            libc::write(libc::STDERR_FILENO, FAILED.as_ptr().cast(), FAILED.len());
            libc::_exit(libc::EXIT_FAILURE)
        });
    }
    Ok(())
}

/// Sends the guard a part of `unsent`, and removes that part. Nothing was sent if this is dropped before it is done.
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
