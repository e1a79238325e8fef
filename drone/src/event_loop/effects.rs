//! Dispatches the agent's effects.

use super::{EventLoop, Running};
use crate::channels::event::Event;
use crate::disk::data_dir::BackendsDir;
use holdfast_agent::{Effect, Input};
use holdfast_api::drone::MessageFromDrone;
use tracing::{debug, warn};

impl EventLoop {
    pub(super) fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Send(message) => self.send(*message),
            Effect::Create(spawn) => self.create(*spawn),
            Effect::Start { spawn, address, desired } => self.start(*spawn, address, desired),
            Effect::SetDesired { backend, desired } => {
                self.show_deadline(&backend, desired);
                if let Some(sender) = self.desired.get(&backend) {
                    sender.send_replace(desired);
                }
                if let Some(running) = self.running.get_mut(&backend)
                    && desired.end.is_some()
                {
                    running.stop_probing();
                }
            }
            Effect::NoteEnd { backend, note } => self.note_end(backend, note),
            Effect::Forget { backend } => {
                let archiver = self.archiver.clone();
                let work = move |dirs: BackendsDir| {
                    if let Err(e) = dirs.forget_backend(&backend) {
                        warn!(
                            backend,
                            "cannot retire the journal, so the backend's end is reported again: {e}"
                        );
                    }
                    // If the queue is full, the output archiver finds the backend in its next periodic scan.
                    let _ = archiver.try_send(backend);
                    Event::Learned(Input::Tick)
                };
                self.on_disk(work, Event::Learned(Input::Tick));
            }
            Effect::Look { backend } => self.look(backend),
            Effect::Connect { backend, address, lease, live } => {
                self.ports.keep(address);
                self.running.insert(backend.clone(), Running { lease, live, probing: None });
                self.connect(backend);
            }
            Effect::Adopt { backend, desired, address, options } => {
                self.adopt(backend, desired, (address, *options));
            }
            Effect::EndLeft { backend } => self.kill_leftovers(backend),
            Effect::Release { backend, address } => {
                let lease = self.running.remove(&backend).and_then(|mut running| {
                    running.stop_probing();
                    running.lease
                });
                self.desired.remove(&backend);
                self.polled.remove(&backend);
                self.probers.remove(&backend);
                if let Some(socket) = self.sockets.remove(&backend) {
                    socket.closed.cancel();
                }
                if let Some(address) = address {
                    self.ports.release(address, lease);
                }
            }
            Effect::WatchConnections { backend, token, scan_target } => {
                self.watch_ready(backend, token, scan_target)
            }
            Effect::PollDraining(backends) => self.poll_draining(backends),
            Effect::KeepClusterId(id) => self.keep_cluster_id(id),
        }
    }

    fn send(&mut self, message: MessageFromDrone) {
        let Some(session) = &self.session else { return };
        let may_be_lost = matches!(message, MessageFromDrone::BackendMetrics(_));
        if session.try_send(message).is_err() && !may_be_lost {
            // Drop the sender to end the session. The agent resends everything in the next session.
            debug!("closing the session: its send queue is full or closed");
            self.session = None;
        }
    }
}
