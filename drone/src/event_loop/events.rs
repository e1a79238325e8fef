//! Turns events into inputs for the agent, and dispatches the requests that do not concern it.

use super::EventLoop;
use crate::channels::event::{Event, SessionEvent};
use crate::files::take_code_job;
use crate::logs::output_reader::read_whole;
use crate::output_archive::OutputArchive;
use crate::probes::readiness;
use holdfast_agent::{Input, Record};
use holdfast_api::drone::{MessageToDrone, ReadLogs};
use holdfast_api::names::check_name;
use holdfast_api::output::TextSource;
use std::sync::atomic::Ordering;

impl EventLoop {
    pub(super) fn take(&mut self, event: Event) {
        let input = match event {
            Event::Session(SessionEvent::Connected { session, handshake, sender, output }) => {
                self.log_readers.begin_session(output.clone());
                self.output = Some(output);
                if let Some(files) = &self.files {
                    files.begin_session(&sender);
                }
                self.alarms.set_session(Some(&sender));
                self.session = Some(sender);
                if let Some(lease) = &handshake.lease {
                    self.ports.set_lease(lease);
                }
                Input::Connected { session, handshake }
            }
            Event::Session(SessionEvent::Message { message: MessageToDrone::ReadLogs(request), .. }) => {
                return self.read_logs(request);
            }
            Event::Session(SessionEvent::Message { message: MessageToDrone::CodeJob(job), .. }) => {
                let session = self.files.clone().zip(self.output.clone());
                return session.map_or((), |(files, output)| take_code_job(files, job, output));
            }
            Event::Session(SessionEvent::Message { message: MessageToDrone::AlarmReply(reply), .. }) => {
                return self.alarms.take_reply(reply);
            }
            Event::Session(SessionEvent::Message { message: MessageToDrone::Exec(query), .. }) => {
                let backend = self.sockets.get(&query.body.backend).cloned();
                return self.output.clone().map_or((), |output| self.commands.take(query, backend, output));
            }
            Event::Session(SessionEvent::Message { session, message }) => {
                Input::Message { session, message: Box::new(message) }
            }
            Event::Session(SessionEvent::Lost { session }) => {
                self.session = None;
                self.output = None;
                self.log_readers.end_all();
                self.alarms.set_session(None);
                if let Some(files) = &self.files {
                    files.end_session();
                }
                Input::Lost { session }
            }
            Event::RoutedPorts(routed) => return self.ports.start_routed_cooldown(routed),
            Event::Stop => {
                self.is_hurried = std::mem::replace(&mut self.is_stopping, true);
                Input::Stop
            }
            Event::Leave => {
                self.is_hurried = true;
                Input::Leave
            }
            Event::Greeted(backend, link) => {
                self.connecting.remove(&backend);
                let told = link.hello.update;
                self.links.insert(backend.clone(), *link);
                self.step(Input::Greeted { backend: backend.clone(), told });
                // If the agent adopted the backend, `step` took this guard connection. Otherwise close it.
                self.links.remove(&backend);
                self.unexamined.remove(&backend);
                return;
            }
            Event::Looked { backend, judged, last, awake_boot_ms } => {
                if let Some(record) = &last {
                    // Delay the reuse of the backend's port, counting from now, since it is unknown when the
                    // backend ended. This has no effect on a port that a running backend has.
                    self.ports.start_cooldown(record.address, record.lease);
                }
                let is_read = judged.is_some();
                self.step(Input::Looked { backend: backend.clone(), judged });
                if let Some(record) = last
                    && self.connecting.contains_key(&backend)
                {
                    let Record { key, token, options, .. } = *record;
                    self.add_socket(&backend, key, token, options);
                    if let Some(until) = awake_boot_ms {
                        self.keep_awake(&backend, self.clock.of_boot_ms(until));
                    }
                }
                if is_read && !self.connecting.contains_key(&backend) {
                    self.unexamined.remove(&backend);
                }
                return;
            }
            Event::Awake { backend, for_ms, reply } => {
                let until = self.clock.now_ms().saturating_add(for_ms);
                let _ = reply.send(self.keep_awake(&backend, until).then_some(until));
                return;
            }
            Event::InUse { backend, for_ms } => {
                let Some(socket) = self.sockets.get(&backend) else { return };
                let now = self.clock.now_ms();
                let until = socket.awake_until.load(Ordering::Relaxed).max(now.saturating_add(for_ms));
                self.agent.keep_awake(&backend, until, now);
                return;
            }
            Event::NotCreated(backend, address, failure) => {
                self.ports.release(address, None);
                Input::Created { backend, result: Err(failure) }
            }
            Event::Measure(answer) => {
                let _ = answer.send(self.agent.load(self.clock.now_ms()));
                return;
            }
            Event::Learned(input) => {
                match &input {
                    Input::Connections(_) => self.is_polling = false,
                    Input::GuardEnded { backend } => drop(self.connecting.remove(backend)),
                    _ => {}
                }
                input
            }
        };
        self.step(input);
    }

    fn read_logs(&mut self, request: ReadLogs) {
        // Validate the backend id, since it becomes part of a path.
        let backend = if check_name("backend", &request.backend).is_ok() {
            request.backend.clone()
        } else {
            String::new()
        };
        let archive = OutputArchive::new(self.data_dir.path());
        let tail = request.tail;
        let output = || match request.source.as_deref().cloned() {
            None => self.runtime.output(&backend, tail, request.follow),
            Some(TextSource::SlowFiles(key)) => {
                let line = self.files.as_ref().and_then(|files| files.slow_files(key));
                read_whole(move || Ok(line.unwrap_or_default().into_bytes()))
            }
            Some(TextSource::ArchiveIndex(scope)) => read_whole(move || archive.index(&scope)),
            Some(TextSource::Archived { scope, token }) => {
                read_whole(move || archive.read(&scope, token, tail))
            }
            Some(TextSource::LastProbe(backend)) => {
                let prober = self.probers.get(&backend).cloned();
                read_whole(move || {
                    let line = prober.as_deref().and_then(readiness::describe_last_probe);
                    Ok(line.unwrap_or_default().into_bytes())
                })
            }
        };
        self.log_readers.read(&request, output);
    }
}
