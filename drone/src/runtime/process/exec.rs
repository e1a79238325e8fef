//! Runs a command in a process backend. The guard starts it, and the drone holds its pipes or terminal.

use crate::disk::data_dir::BackendsDir;
use crate::runtime::command::{CommandStreams, OutputPiece, PIECE_BYTES_MAX, RunningCommand, not_started};
use crate::runtime::command_link::{CommandLink, not_killed};
use crate::runtime::terminal::{erase_whole_characters, resize};
use holdfast_api::exec::{ExecRequest, TerminalSize};
use holdfast_guard::{CommandReport, CommandRequest, Supervision, TERMINALS, line, path_in};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// Limit on output read after a command's exit: a pipe's capacity. Any more is from its leftover children.
const LEFT_BYTES_MAX: usize = 1 << 20;

struct StreamFds {
    /// The command's ends of standard input, output and error, which the guard opens.
    theirs: [OwnedFd; 3],
    input: OwnedFd,
    stdout: OwnedFd,
    /// `None` if the command runs in a terminal, which merges stderr into stdout.
    stderr: Option<OwnedFd>,
}

impl StreamFds {
    fn of_pipes() -> io::Result<Self> {
        let (their_input, input) = io::pipe()?;
        let (stdout, their_stdout) = io::pipe()?;
        let (stderr, their_stderr) = io::pipe()?;
        let theirs = [their_input.into(), their_stdout.into(), their_stderr.into()];
        Ok(Self { theirs, input: input.into(), stdout: stdout.into(), stderr: Some(stderr.into()) })
    }

    /// Opens a pseudo-terminal for the backend whose directory is `dir`. May block on the disk.
    fn of_terminal(dir: &File, size: TerminalSize) -> io::Result<Self> {
        let of_sandbox = path_in(dir, TERMINALS);
        let ptmx = if of_sandbox.is_symlink() { of_sandbox } else { "/dev/ptmx".into() };
        let opened = File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open(ptmx);
        let master = OwnedFd::from(opened.map_err(|e| match e.kind() {
            ErrorKind::StorageFull => io::Error::other("the backend or its machine has too many terminals"),
            _ => e,
        })?);
        let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
        // SAFETY: `master` is open. The second call returns a new descriptor, which nothing else owns, or -1.
        let slave = unsafe {
            libc::unlockpt(master.as_raw_fd());
            match libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) {
                ..0 => return Err(io::Error::last_os_error()),
                fd => OwnedFd::from_raw_fd(fd),
            }
        };
        resize(&master, size);
        erase_whole_characters(&master);
        let theirs = [slave.try_clone()?, slave.try_clone()?, slave];
        Ok(Self { theirs, input: master.try_clone()?, stdout: master, stderr: None })
    }
}

async fn follow_size(terminal: Option<OwnedFd>, mut sizes: watch::Receiver<TerminalSize>) -> ! {
    while let Some(terminal) = &terminal
        && sizes.changed().await.is_ok()
    {
        resize(terminal, *sizes.borrow_and_update());
    }
    std::future::pending().await
}

/// Forwards a stream until it ends, or until it is drained after the command has exited.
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
        // After the command's exit, read the pipe directly: tokio may not have noticed yet that it has data.
        let read = if has_exited {
            Ok(nix::unistd::read(&from, &mut buffer).unwrap_or(0))
        } else {
            from.try_read(&mut buffer)
        };
        match read {
            Err(e) if e.kind() == ErrorKind::WouldBlock => {}
            // A terminal reports its end as a read error.
            Ok(0) | Err(_) => return,
            Ok(len) => {
                left = left.saturating_sub(if has_exited { len } else { 0 });
                let _ = to.send(piece(buffer[..len].to_vec())).await;
            }
        }
    }
}

/// Opens the command's streams, and gives the guard its copies of them.
async fn prepare(
    dirs: BackendsDir,
    backend: String,
    request: &ExecRequest,
) -> io::Result<(CommandLink, StreamFds)> {
    let dir = spawn_blocking(move || dirs.open_dir(&backend)).await??;
    let mut guard = CommandLink::connect(&dir).await.map_err(|e| {
        io::Error::other(format!(
            "the backend has not started yet, has ended, or was started by a drone with --no-exec ({e})"
        ))
    })?;
    let ends = match request.terminal {
        Some(size) => spawn_blocking(move || StreamFds::of_terminal(&dir, size)).await??,
        None => StreamFds::of_pipes()?,
    };
    let ours = [request.stdin.then_some(&ends.input), Some(&ends.stdout), ends.stderr.as_ref()];
    let ours: Vec<_> = ours.into_iter().flatten().map(AsFd::as_fd).collect();
    for end in &ours {
        fcntl(end, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    }
    let supervision =
        Supervision { has_input: request.stdin, is_terminal: request.terminal.is_some(), in_container: None };
    guard.supervise(&supervision, &ours).await?;
    Ok((guard, ends))
}

async fn exit_code(guard: &mut CommandLink) -> io::Result<i32> {
    loop {
        match guard.next_report().await? {
            CommandReport::Exited(code) => return Ok(code),
            CommandReport::Refused(why) => return Err(not_killed(&why)),
            _ => {}
        }
    }
}

pub(super) async fn start(
    dirs: BackendsDir,
    backend: String,
    request: ExecRequest,
    CommandStreams { output, sizes }: CommandStreams,
) -> io::Result<RunningCommand> {
    let (mut guard, ends) = prepare(dirs, backend, &request).await.map_err(not_started)?;
    let ExecRequest { command, stdin, terminal, cwd, env, .. } = request;
    let StreamFds { theirs, input, stdout, stderr } = ends;
    let terminal = terminal.map(|_| stdout.try_clone()).transpose()?;
    let streams = theirs.each_ref().map(AsRawFd::as_raw_fd);
    let request = CommandRequest { command, streams, is_terminal: terminal.is_some(), cwd, env };
    guard.send(&line(&request)?).await.map_err(not_started)?;
    if let CommandReport::Refused(why) = guard.next_report().await? {
        return Err(not_started(why));
    }
    drop(theirs);
    let stdout = pipe::Receiver::from_owned_fd_unchecked(stdout)?;
    let stderr = stderr.map(pipe::Receiver::from_owned_fd_unchecked).transpose()?;
    let input = guard.input(stdin.then_some(input))?;
    let kill = guard.killer();
    let exited = CancellationToken::new();
    let has_exited = Box::pin({
        let exited = exited.clone();
        async move { exited.is_cancelled() }
    });
    let exit = async move {
        let wait = async {
            let code = tokio::select! {
                code = exit_code(&mut guard) => code,
                never = follow_size(terminal, sizes) => match never {},
            };
            exited.cancel();
            code
        };
        let stdout = pass_on(Some(stdout), OutputPiece::Stdout, &output, &exited);
        let stderr = pass_on(stderr, OutputPiece::Stderr, &output, &exited);
        let code = tokio::join!(wait, stdout, stderr).0?;
        guard.finish().await.map(|()| code)
    };
    Ok(RunningCommand { input, exit: Box::pin(exit), has_exited, kill })
}
