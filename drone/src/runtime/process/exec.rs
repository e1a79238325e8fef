//! A command in a backend of processes. The drone has the other ends of its pipes or its terminal, and the guard starts it.

use crate::data_dir::BackendsDir;
use crate::runtime::command::{CommandStreams, OutputPiece, PIECE_BYTES_MAX, RunningCommand};
use holdfast_api::exec::{ExecRequest, TerminalSize};
use holdfast_guard::{COMMAND_SOCKET, CommandReport, CommandRequest, TERMINALS, line, path_in};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// The most that a pipe can hold. What follows it after a command's exit is from processes that it has left behind.
const LEFT_BYTES_MAX: usize = 1 << 20;

/// The descriptors of a command's streams.
struct Ends {
    /// For the guard to open: standard input, output and error.
    theirs: [OwnedFd; 3],
    input: OwnedFd,
    stdout: OwnedFd,
    /// Absent with a terminal.
    stderr: Option<OwnedFd>,
}

impl Ends {
    fn of_pipes() -> io::Result<Self> {
        let (their_input, input) = io::pipe()?;
        let (stdout, their_stdout) = io::pipe()?;
        let (stderr, their_stderr) = io::pipe()?;
        let theirs = [their_input.into(), their_stdout.into(), their_stderr.into()];
        Ok(Self { theirs, input: input.into(), stdout: stdout.into(), stderr: Some(stderr.into()) })
    }

    /// `dir` is the backend's directory, so this may wait for the disk.
    fn of_terminal(dir: &File, size: TerminalSize) -> io::Result<Self> {
        let of_sandbox = path_in(dir, TERMINALS);
        let ptmx = if of_sandbox.is_symlink() { of_sandbox } else { "/dev/ptmx".into() };
        let opened = File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open(ptmx);
        let master = OwnedFd::from(opened.map_err(|e| match e.kind() {
            ErrorKind::StorageFull => io::Error::other("the backend or its machine has too many terminals"),
            _ => e,
        })?);
        let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
        // SAFETY: an open descriptor. The second call returns a new one, which no one else owns, or -1.
        let slave = unsafe {
            libc::unlockpt(master.as_raw_fd());
            match libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) {
                ..0 => return Err(io::Error::last_os_error()),
                fd => OwnedFd::from_raw_fd(fd),
            }
        };
        resize(&master, size);
        let theirs = [slave.try_clone()?, slave.try_clone()?, slave];
        Ok(Self { theirs, input: master.try_clone()?, stdout: master, stderr: None })
    }
}

fn resize(terminal: &OwnedFd, TerminalSize { columns, rows }: TerminalSize) {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: an open descriptor, and the struct that this request reads.
    unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
}

async fn follow_size(terminal: Option<OwnedFd>, mut sizes: watch::Receiver<TerminalSize>) -> Infallible {
    while let Some(terminal) = &terminal
        && sizes.changed().await.is_ok()
    {
        resize(terminal, *sizes.borrow_and_update());
    }
    std::future::pending().await
}

fn nonblocking(fd: OwnedFd) -> io::Result<OwnedFd> {
    fcntl(&fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(fd)
}

/// Passes a stream on until its end, or until it is empty after the command has exited.
async fn pass_on(
    from: Option<pipe::Receiver>,
    piece: fn(Vec<u8>) -> OutputPiece,
    to: &mpsc::Sender<OutputPiece>,
    exited: &CancellationToken,
) {
    let Some(from) = from else { return };
    let mut left = LEFT_BYTES_MAX;
    let mut buffer = vec![0; PIECE_BYTES_MAX];
    while left > 0 {
        let has_exited = exited.run_until_cancelled(from.readable()).await.is_none();
        // Readiness may not have been noticed yet.
        let read = if has_exited {
            Ok(nix::unistd::read(&from, &mut buffer).unwrap_or(0))
        } else {
            from.try_read(&mut buffer)
        };
        match read {
            Err(e) if e.kind() == ErrorKind::WouldBlock => {}
            // A terminal reports its end as an error.
            Ok(0) | Err(_) => return,
            Ok(len) => {
                left = left.saturating_sub(if has_exited { len } else { 0 });
                let _ = to.send(piece(buffer[..len].to_vec())).await;
            }
        }
    }
}

async fn next_report(guard: &mut BufReader<UnixStream>) -> io::Result<CommandReport> {
    let mut text = String::new();
    match guard.read_line(&mut text).await? {
        0 => Err(io::Error::other("the backend has ended")),
        _ => Ok(serde_json::from_str(&text)?),
    }
}

pub(super) async fn start(
    dirs: BackendsDir,
    backend: String,
    request: ExecRequest,
    CommandStreams { output, sizes }: CommandStreams,
) -> io::Result<RunningCommand> {
    let dir = spawn_blocking(move || dirs.open_dir(&backend)).await??;
    let mut guard = BufReader::new(UnixStream::connect(path_in(&dir, COMMAND_SOCKET)).await.map_err(|e| {
        io::Error::other(format!(
            "the backend has not started yet, has ended, or was started by a drone before version 0.5 or with --no-exec ({e})"
        ))
    })?);
    let Ends { theirs, input, stdout, stderr } = match request.terminal {
        Some(size) => spawn_blocking(move || Ends::of_terminal(&dir, size)).await??,
        None => Ends::of_pipes()?,
    };
    let terminal = request.terminal.map(|_| stdout.try_clone()).transpose()?;
    let streams = theirs.each_ref().map(AsRawFd::as_raw_fd);
    let request = CommandRequest { command: request.command, streams, is_terminal: terminal.is_some() };
    guard.write_all(&line(&request)?).await?;
    if let CommandReport::Refused(why) = next_report(&mut guard).await? {
        return Err(io::Error::other(why));
    }
    drop(theirs);
    let receiver = |fd| pipe::Receiver::from_owned_fd_unchecked(nonblocking(fd)?);
    let stdout = receiver(stdout)?;
    let stderr = stderr.map(receiver).transpose()?;
    let exit = async move {
        let exited = CancellationToken::new();
        let wait = async {
            let report = tokio::select! {
                report = next_report(&mut guard) => report,
                never = follow_size(terminal, sizes) => match never {},
            };
            exited.cancel();
            report
        };
        let stdout = pass_on(Some(stdout), OutputPiece::Stdout, &output, &exited);
        let stderr = pass_on(stderr, OutputPiece::Stderr, &output, &exited);
        match tokio::join!(wait, stdout, stderr).0? {
            CommandReport::Exited(code) => Ok(code),
            other => Err(io::Error::other(format!("its guard has reported {other:?}"))),
        }
    };
    let input = pipe::Sender::from_owned_fd_unchecked(nonblocking(input)?)?;
    Ok(RunningCommand { input: Box::pin(input), exit: Box::pin(exit) })
}
