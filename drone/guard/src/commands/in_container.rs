//! Supervises a command in a container. The container engine starts such a command, not the guard.

use super::protocol::EngineExec;
use super::streams::{discard, discard_to_end, open_pipe};
use crate::{engine, processes};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

const ENGINE_MS_MAX: i64 = 10_000;
/// How long to wait for a command to start. A stalled engine may start it long after the drone gave up.
const START_MAX: Duration = Duration::from_secs(600);
const START_POLL_MIN: Duration = Duration::from_millis(20);
const START_POLL_MAX: Duration = Duration::from_secs(1);
/// How long to wait for the engine to close an exited command's pipes, which takes Docker 4 s. Pipes that
/// stay open longer belong to another process.
const RELEASE_MAX: Duration = Duration::from_secs(30);
const RELEASE_POLL: Duration = Duration::from_millis(200);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct InspectedExec {
    #[serde(rename = "ContainerID")]
    pub container: String,
    pub pid: i32,
    pub running: bool,
    exit_code: Option<i32>,
    /// Podman sets this once the command has exited. Its `exit_code` is no proof, since that starts out as 0.
    #[serde(default)]
    can_remove: bool,
}

impl EngineExec {
    fn inspect<T: DeserializeOwned>(&self, path: &str) -> io::Result<T> {
        let answer = engine::ask(&self.engine, "GET", path, ENGINE_MS_MAX).map_err(io::Error::other)?;
        match answer.status {
            engine::NOT_FOUND => Err(io::Error::new(ErrorKind::NotFound, answer.message())),
            _ if answer.is_success() => Ok(serde_json::from_slice(&answer.body)?),
            _ => Err(io::Error::other(answer.message())),
        }
    }

    pub(super) fn wait_for_start(&self) -> io::Result<InspectedExec> {
        let began = Instant::now();
        while began.elapsed() < START_MAX {
            sleep((began.elapsed() / 4).clamp(START_POLL_MIN, START_POLL_MAX));
            match self.inspect::<InspectedExec>(&format!("/exec/{}/json", self.id)) {
                Ok(exec) if exec.pid > 0 || exec.exit_code > Some(0) || exec.can_remove => return Ok(exec),
                Err(e) if e.kind() == ErrorKind::NotFound => return Err(e),
                Ok(_) | Err(_) => {}
            }
        }
        Err(io::Error::other(format!("the engine has not started it within {START_MAX:?}")))
    }

    /// Keeps the output of an exited command open, so that its background processes do not die of SIGPIPE.
    ///
    /// The engine's shim (the parent of the container's init) reads every command's output pipes. The guard
    /// can't tell which are this command's, so it opens all, and empties each one after the shim closes it.
    pub(super) fn take_over_output(&self, container: &str) -> io::Result<()> {
        let inspected: serde_json::Value = self.inspect(&format!("/containers/{container}/json"))?;
        let Some(init) = processes::one(i32::deserialize(&inspected["State"]["Pid"])?)? else {
            return Ok(());
        };
        let mut shared = Vec::new();
        for entry in fs::read_dir(format!("/proc/{}/fd", init.parent))? {
            let link = entry?.path();
            // Pick the pipes' read ends. The mode of a link in `/proc/PID/fd` shows how it was opened.
            if link.symlink_metadata().is_ok_and(|link| link.mode() & libc::S_IWUSR == 0)
                && let Ok(pipe) = open_pipe(&link, File::options().read(true))
            {
                let target = PathBuf::from(format!("pipe:[{}]", pipe.metadata()?.ino()));
                shared.push((link, target, pipe));
            }
        }
        let mut released = Vec::new();
        let until = Instant::now() + RELEASE_MAX;
        while Instant::now() < until {
            let closed =
                shared.extract_if(.., |(link, target, _)| !link.read_link().is_ok_and(|it| it == *target));
            released.extend(closed.map(|(_, _, pipe)| pipe));
            discard(&mut released, Some(RELEASE_POLL));
        }
        drop(shared);
        discard_to_end(released);
        Ok(())
    }
}
