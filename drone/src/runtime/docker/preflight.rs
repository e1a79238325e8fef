//! Checks that containers' processes are visible, since only a scan can show that a backend has ended.

use holdfast_guard::processes;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::timeout;

pub(super) const CONNECT_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(super) enum PreflightError {
    /// The engine does not respond, so it is unknown whether its containers' processes are visible.
    #[error("--docker-socket {socket}: {source}")]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error(
        "--runtime docker: the process of the engine at {socket} is not visible ({source}), so the drone could not verify \
         that containers have exited: run the drone in the engine's PID namespace (docker run --pid=host), with /proc \
         mounted without hidepid or with CAP_SYS_PTRACE"
    )]
    Invisible { socket: PathBuf, source: io::Error },
}

/// Checks that the engine's process is readable in this `/proc`. If it is hidden (another PID namespace,
/// `hidepid`), so are its containers, and every scan would falsely find nothing.
pub(super) async fn check(socket: &Path) -> Result<(), PreflightError> {
    let socket_path = || socket.to_owned();
    let connected = timeout(CONNECT_MAX, UnixStream::connect(socket)).await;
    let stream = connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut)).flatten();
    let credentials = stream
        .and_then(|stream| stream.peer_cred())
        .map_err(|source| PreflightError::Unreachable { socket: socket_path(), source })?;
    // The kernel reports pid 0 for a peer whose PID namespace is not visible from here.
    let visible = match credentials.pid().filter(|pid| *pid > 0) {
        None => Err(io::Error::other("it is in a PID namespace that is not visible from here")),
        Some(pid) => is_readable(pid).map_err(|e| io::Error::new(e.kind(), format!("process {pid}: {e}"))),
    };
    visible.map_err(|source| PreflightError::Invisible { socket: socket_path(), source })
}

/// Checks that every `/proc` file that a scan needs is readable for process `pid`.
fn is_readable(pid: i32) -> io::Result<()> {
    let missing = || io::Error::new(io::ErrorKind::NotFound, "it is not in /proc");
    if !processes::pids()?.contains(&pid) {
        return Err(missing());
    }
    processes::one(pid)?.ok_or_else(missing)?;
    for file in ["cgroup", "status"] {
        processes::read(pid, file)?.ok_or_else(missing)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixListener;

    #[tokio::test]
    async fn an_engine_of_this_namespace_is_seen_and_a_missing_one_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine.sock");
        assert!(matches!(check(&socket).await, Err(PreflightError::Unreachable { .. })));
        let _engine = UnixListener::bind(&socket).unwrap();
        check(&socket).await.unwrap();
        assert!(is_readable(i32::MAX).is_err());
    }
}
