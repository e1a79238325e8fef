//! The event loop's IO in the data directory, which runs on other threads because the disk may hang.

use super::EventLoop;
use super::backend_store::CreateError;
use crate::backend_socket::read_awake;
use crate::channels::event::Event;
use crate::disk::data_dir::BackendsDir;
use crate::disk::disk_tasks;
use crate::files::BackendWatch;
use holdfast_agent::{CreateFailure, EndNote, Input, Record, Spawn, judge};
use holdfast_api::http::Executable;
use std::sync::Arc;
use tracing::warn;

impl EventLoop {
    /// Runs `work` on a disk thread and sends its event to the loop, or `failed` if it panics.
    pub(super) fn on_disk(&self, work: impl FnOnce(BackendsDir) -> Event + Send + 'static, failed: Event) {
        let dirs = self.dirs.clone();
        let events = self.events.clone();
        tokio::spawn(async move {
            let done = disk_tasks::run(move || work(dirs)).await;
            // The send fails only if the drone is exiting.
            let _ = events.send(done.unwrap_or(failed)).await;
        });
    }

    pub(super) fn create(&mut self, spawn: Spawn) {
        let backend = spawn.backend.clone();
        let address = match self.ports.take() {
            Ok(address) => address,
            Err(e) => {
                let result = Err(CreateFailure::Failed { problem: format!("no port: {e}"), left: false });
                let event = Event::Learned(Input::Created { backend, result });
                return self.on_disk(|_| event, Event::Learned(Input::Tick));
            }
        };
        let mut options = spawn.options;
        let lease = options.lease.take();
        let live = options.live.take();
        let record = Record {
            boot_id: self.boot.id.clone(),
            data_id: Some(self.boot.data_id.clone()),
            backend: spawn.backend,
            key: spawn.key,
            token: spawn.token,
            address,
            soft_boot_ms: self.clock.to_boot_ms(spawn.deadlines.soft_terminate_at),
            hard_boot_ms: self.clock.to_boot_ms(spawn.deadlines.hard_terminate_at),
            options,
            contained: self.runtime.contains(),
            is_container: matches!(spawn.executable, Executable::Docker(_)),
            guard_log: None,
            lease,
            live,
        };
        let panicked = CreateFailure::Failed { problem: "the disk's thread panicked".to_owned(), left: true };
        let panicked = Event::NotCreated(backend.clone(), address, panicked);
        let work = move |dirs: BackendsDir| {
            let failure = match dirs.create_backend(&record) {
                Ok(()) => return Event::Learned(Input::Created { backend, result: Ok(address) }),
                Err(CreateError::Exists) => CreateFailure::Exists,
                Err(e) => {
                    CreateFailure::Failed { problem: e.to_string(), left: matches!(e, CreateError::Left(_)) }
                }
            };
            Event::NotCreated(backend, address, failure)
        };
        self.on_disk(work, panicked);
    }

    pub(super) fn note_end(&self, backend: String, note: EndNote) {
        let failed = Event::Learned(Input::EndNoted { backend: backend.clone(), kind: None });
        let work = move |dirs: BackendsDir| {
            let noted = dirs.note_end(&backend, &note);
            if let Err(e) = &noted {
                warn!(backend, "cannot write the backend's end note: {e}");
            }
            Event::Learned(Input::EndNoted { backend, kind: noted.is_ok().then_some(note.kind) })
        };
        self.on_disk(work, failed);
    }

    pub(super) fn look(&mut self, backend: String) {
        if let Some(files) = &self.files {
            self.unexamined.insert(backend.clone(), BackendWatch::new(files, &backend));
        }
        let boot = self.boot.clone();
        let failed =
            Event::Looked { backend: backend.clone(), judged: None, last: None, awake_boot_ms: None };
        let work = move |dirs: BackendsDir| {
            let judged = match dirs.look(&backend) {
                Ok(found) => Some(Box::new(judge(&backend, &found, &boot))),
                Err(e) => {
                    warn!(backend, "cannot read the backend's directory: {e}; trying again");
                    None
                }
            };
            let last = dirs.last_record(&backend).map(Box::new);
            let awake_boot_ms = read_awake(&dirs.path().join(&backend)).ok().flatten();
            Event::Looked { backend, judged, last, awake_boot_ms }
        };
        self.on_disk(work, failed);
    }

    pub(super) fn keep_cluster_id(&self, id: String) {
        let data_dir = Arc::clone(&self.data_dir);
        let work = move |_| {
            let kept = data_dir.set_cluster_id(&id);
            if let Err(e) = &kept {
                warn!("{e}");
            }
            Event::Learned(Input::ClusterIdKept { durable: kept.is_ok() })
        };
        self.on_disk(work, Event::Learned(Input::ClusterIdKept { durable: false }));
    }

    /// Tidies the backends' directories in the background, one run at a time since the disk may hang.
    pub(super) fn tidy(&self) {
        let Ok(permit) = Arc::clone(&self.tidying).try_lock_owned() else { return };
        let dirs = self.dirs.clone();
        let in_use = self.agent.in_use().cloned().collect();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            if let Err(e) = dirs.tidy(&in_use) {
                warn!("cannot tidy the backends' directories: {e}");
            }
        });
    }
}
