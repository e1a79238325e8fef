//! A command in a container. The engine puts it into the container's namespaces and cgroup, where the guard stops and kills it with
//! the rest.

use super::engine::Engine;
use crate::runtime::command::{CommandStreams, OutputPiece, PIECE_BYTES_MAX, RunningCommand};
use bollard::Docker;
use bollard::container::LogOutput;
use bollard::exec::{CreateExecOptions, ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::ExecInspectResponse;
use futures::StreamExt;
use holdfast_api::exec::{ExecRequest, TerminalSize};
use holdfast_guard::TERM;
use holdfast_guard::container_processes::Init;
use std::convert::Infallible;
use std::io;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The engine announces neither the start of the process nor its exit, so both are polled.
const START_POLL: Duration = Duration::from_millis(10);
const EXIT_POLL_MAX: Duration = Duration::from_secs(1);

/// Sends SIGHUP when it is dropped. The engine has no request for that.
struct HangUp(Option<Init>);

impl Drop for HangUp {
    fn drop(&mut self) {
        let _ = self.0.as_ref().map(|process| process.signal(libc::SIGHUP));
    }
}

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
    // It fails if the command has exited.
    let _ = docker.resize_exec(id, ResizeExecOptions { height: rows, width: columns }).await;
}

async fn follow_size(docker: &Docker, id: &str, mut sizes: watch::Receiver<TerminalSize>) -> Infallible {
    while sizes.changed().await.is_ok() {
        let size = *sizes.borrow_and_update();
        resize(docker, id, size).await;
    }
    std::future::pending().await
}

pub(super) async fn start(
    engine: Engine,
    container: String,
    request: ExecRequest,
    CommandStreams { output: to, sizes }: CommandStreams,
) -> io::Result<RunningCommand> {
    let docker = engine.usable().await?;
    let tty = request.terminal.is_some();
    let options = CreateExecOptions {
        cmd: Some(request.command),
        env: tty.then(|| vec![format!("TERM={TERM}")]),
        attach_stdin: Some(request.stdin),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(tty),
        ..CreateExecOptions::default()
    };
    let id = docker.create_exec(&container, options).await.map_err(io::Error::other)?.id;
    let started = docker.start_exec(&id, Some(StartExecOptions { tty, ..StartExecOptions::default() })).await;
    let StartExecResults::Attached { mut output, input } = started.map_err(io::Error::other)? else {
        return Err(io::Error::other("the engine has not attached its streams"));
    };
    if let Some(size) = request.terminal {
        resize(&docker, &id, size).await;
    }
    let exists = |exec: &ExecInspectResponse| exec.pid > Some(0) || has_exited(exec);
    let ExecInspectResponse { container_id, pid, .. } =
        inspect_until(&docker, &id, START_POLL, exists).await?;
    let pid = pid.and_then(|pid| i32::try_from(pid).ok()).filter(|pid| *pid > 0);
    let hang_up =
        HangUp(container_id.zip(pid).and_then(|(container, pid)| Init::open(&container, pid).ok()?));
    let exit = async move {
        let _hang_up = hang_up;
        let pass_on = async {
            while let Some(frame) = output.next().await {
                let frame = frame.map_err(io::Error::other)?;
                let piece = if let LogOutput::StdErr { .. } = frame {
                    OutputPiece::Stderr
                } else {
                    OutputPiece::Stdout
                };
                for bytes in frame.into_bytes().chunks(PIECE_BYTES_MAX) {
                    let _ = to.send(piece(bytes.to_vec())).await;
                }
            }
            inspect_until(&docker, &id, EXIT_POLL_MAX, has_exited).await
        };
        let exited = tokio::select! {
            exited = pass_on => exited?,
            never = follow_size(&docker, &id, sizes) => match never {},
        };
        let code = exited.exit_code.and_then(|code| i32::try_from(code).ok());
        code.ok_or_else(|| io::Error::other("the engine has no exit code for it"))
    };
    Ok(RunningCommand { input, exit: Box::pin(exit) })
}
