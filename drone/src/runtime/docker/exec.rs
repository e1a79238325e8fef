//! Runs a command in a container. The engine starts it, and the container's guard supervises it.

use super::engine::Engine;
use super::exec_stream::ExecStream;
use crate::disk::data_dir::BackendsDir;
use crate::inherited::adopt::ProcessHandle;
use crate::runtime::command::{CommandStreams, RunningCommand, not_started};
use crate::runtime::command_link::{CommandLink, not_killed};
use crate::runtime::terminal;
use bollard::Docker;
use bollard::exec::{CreateExecOptions, ResizeExecOptions};
use bollard::models::ExecInspectResponse;
use holdfast_api::exec::{ExecRequest, TerminalSize};
use holdfast_guard::{CommandReport, EngineExec, Supervision, TERM};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::debug;

/// Polling intervals for a command's start and exit, since the engine announces neither.
const START_POLL: Duration = Duration::from_millis(10);
const EXIT_POLL_MAX: Duration = Duration::from_secs(1);
/// The engine's detach key sequence, set to one that nobody types. It cannot be disabled, and the engine
/// holds back input that matches its start, so the default (Ctrl-P, Ctrl-Q) would delay every Ctrl-P.
const DETACH_KEYS: &str = "ctrl-^,ctrl-@,ctrl-],ctrl-_,h,o,l,d,f,a,s,t";

async fn inspect_until(
    docker: &Docker,
    id: &str,
    pause_max: Duration,
    holds: impl Fn(&ExecInspectResponse) -> bool,
) -> io::Result<ExecInspectResponse> {
    let mut pause = START_POLL;
    loop {
        let found = docker.inspect_exec(id).await.map_err(io::Error::other)?;
        if holds(&found) {
            return Ok(found);
        }
        sleep(pause).await;
        pause = pause_max.min(pause * 2);
    }
}

fn has_exited(exec: &ExecInspectResponse) -> bool {
    exec.running != Some(true) && exec.exit_code.is_some()
}

async fn resize(docker: &Docker, id: &str, TerminalSize { columns, rows }: TerminalSize) {
    // Ignore errors: the resize fails if the command has exited.
    let _ = docker.resize_exec(id, ResizeExecOptions { height: rows, width: columns }).await;
}

async fn follow_size(docker: &Docker, id: &str, mut sizes: watch::Receiver<TerminalSize>) -> ! {
    while sizes.changed().await.is_ok() {
        let size = *sizes.borrow_and_update();
        resize(docker, id, size).await;
    }
    std::future::pending().await
}

async fn create(
    docker: &Docker,
    container: &str,
    request: &ExecRequest,
) -> Result<String, bollard::errors::Error> {
    let mut working_dir = request.cwd.clone();
    if let Some(relative) = working_dir.as_mut().filter(|dir| !dir.starts_with('/')) {
        let default = docker.inspect_container(container, None).await?.config.and_then(|it| it.working_dir);
        *relative = Path::new("/").join(default.unwrap_or_default()).join(&*relative).display().to_string();
    }
    let mut env = request.env.clone();
    if request.terminal.is_some() {
        env.entry("TERM".to_owned()).or_insert_with(|| TERM.to_owned());
    }
    let options = CreateExecOptions {
        cmd: Some(request.command.clone()),
        env: Some(env.iter().map(|(name, value)| format!("{name}={value}")).collect()),
        working_dir,
        attach_stdin: Some(request.stdin),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(request.terminal.is_some()),
        detach_keys: Some(DETACH_KEYS.to_owned()),
        ..CreateExecOptions::default()
    };
    Ok(docker.create_exec(container, options).await?.id)
}

/// Has the guard supervise a command. `socket` is the connection on which the engine will start it.
async fn supervise(
    dirs: BackendsDir,
    backend: String,
    supervision: Supervision,
    socket: BorrowedFd<'_>,
) -> io::Result<CommandLink> {
    let dir = spawn_blocking(move || dirs.open_dir(&backend)).await??;
    let streams = vec![socket; 1 + usize::from(supervision.has_input)];
    let mut guard = CommandLink::connect(&dir)
        .await
        .map_err(|e| io::Error::other(format!("cannot reach the backend's guard: {e}")))?;
    guard.supervise(&supervision, &streams).await?;
    Ok(guard)
}

/// Waits until process `pid` exits. Returns at once if it cannot be watched.
async fn exit_of(pid: i32) {
    if let Ok(process) = ProcessHandle::new(pid) {
        let _ = process.ended().await;
    }
}

pub(super) async fn start(
    engine: Engine,
    dirs: BackendsDir,
    backend: String,
    container: String,
    request: ExecRequest,
    CommandStreams { output, sizes }: CommandStreams,
) -> io::Result<RunningCommand> {
    let docker = engine.usable().await.map_err(not_started)?;
    let id = create(&docker, &container, &request).await.map_err(not_started)?;
    let socket = UnixStream::connect(engine.socket()).await.map_err(not_started)?;
    let mut input = socket.as_fd().try_clone_to_owned().map_err(not_started)?;
    let supervision = Supervision {
        has_input: request.stdin,
        is_terminal: request.terminal.is_some(),
        in_container: Some(EngineExec { engine: std::path::absolute(engine.socket())?, id: id.clone() }),
    };
    let mut guard = supervise(dirs, backend, supervision, socket.as_fd()).await.map_err(not_started)?;
    let mut stream = ExecStream::start(socket, &id, request.terminal).await?;
    if let Some(size) = request.terminal {
        resize(&docker, &id, size).await;
    }
    let exists = |exec: &ExecInspectResponse| exec.pid > Some(0) || has_exited(exec);
    let started = inspect_until(&docker, &id, START_POLL, exists).await?;
    let pid = started.pid.and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
    stream.has_failed = pid == 0 && matches!(started.exit_code, Some(126 | 127));
    if request.terminal.is_some() && !has_exited(&started) {
        match spawn_blocking(move || terminal::master_of(pid)).await? {
            Ok(master) => input = master,
            Err(e) => debug!(container, "no terminal master; input goes through the engine: {e}"),
        }
    }
    let input = guard.input(request.stdin.then_some(input))?;
    let kill = guard.killer();
    let check = {
        let docker = docker.clone();
        let id = id.clone();
        async move { docker.inspect_exec(&id).await.is_ok_and(|exec| has_exited(&exec)) }
    };
    let exit = async move {
        let pass_on = async {
            stream.pass_on(output, exit_of(pid)).await?;
            inspect_until(&docker, &id, EXIT_POLL_MAX, has_exited).await
        };
        let exited = tokio::select! {
            exited = pass_on => exited?,
            Ok(CommandReport::Refused(why)) = guard.next_report() => return Err(not_killed(&why)),
            never = follow_size(&docker, &id, sizes) => match never {},
        };
        guard.finish().await?;
        let code = exited.exit_code.and_then(|code| i32::try_from(code).ok());
        code.ok_or_else(|| io::Error::other("the engine has no exit code for it"))
    };
    Ok(RunningCommand { input, exit: Box::pin(exit), has_exited: Box::pin(check), kill })
}
