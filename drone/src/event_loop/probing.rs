//! Runs the readiness and liveness probes of backends, and polls their connections.

use super::EventLoop;
use crate::channels::event::Event;
use crate::probes::connections::{Polled, poll, quiet_backends};
use crate::probes::prober::Prober;
use crate::probes::readiness::NeverReady;
use crate::probes::{liveness, readiness};
use futures::future::{BoxFuture, Fuse, OptionFuture};
use futures::{FutureExt, TryFutureExt};
use holdfast_agent::{Input, Observation, ScanTarget};
use std::sync::Arc;
use tokio::sync::mpsc;
use tracing::warn;

impl EventLoop {
    /// Starts a ready backend's liveness probes, and polls its connections if it may have an idle limit.
    pub(super) fn watch_ready(&mut self, backend: String, token: u64, target: ScanTarget) {
        let polled = Arc::new(Polled::new(token, target));
        if self.agent.may_have_idle_limit(&backend) {
            self.polled.insert(backend.clone(), Arc::clone(&polled));
        }
        let Some(running) = self.running.get_mut(&backend) else { return };
        running.stop_probing();
        let Some(live) = running.live.clone() else { return };
        let Some(prober) = self.probers.get(&backend).cloned() else { return };
        let events = self.events.clone();
        let task = tokio::spawn(async move {
            let problem = liveness::until_failed(&prober, &live, &polled.probes).await;
            warn!(backend, "{problem}");
            let _ = events.send(Event::Learned(Input::NotLive { backend, problem })).await;
        });
        running.probing = Some(task.abort_handle());
    }

    pub(super) fn poll_draining(&self, backends: Vec<(String, ScanTarget)>) {
        let events = self.events.clone();
        tokio::spawn(async move {
            let quiet =
                tokio::task::spawn_blocking(move || quiet_backends(backends)).await.unwrap_or_default();
            let _ = events.send(Event::Learned(Input::DrainingPolled { quiet })).await;
        });
    }

    /// Polls the backends' open connections in the background, unless the previous poll is still running.
    pub(super) fn poll_connections(&mut self) {
        if self.is_polling || self.polled.is_empty() {
            return;
        }
        self.is_polling = true;
        let polled = self.polled.clone();
        let events = self.events.clone();
        tokio::spawn(async move {
            // Use `spawn_blocking` directly, so that the poll does not queue behind disk tasks.
            let found = tokio::task::spawn_blocking(move || poll(&polled)).await.unwrap_or_default();
            let _ = events.send(Event::Learned(Input::Connections(found))).await;
        });
    }
}

/// Forwards the runtime's reports about a backend to the event loop. Once the backend has started, also polls
/// it until it is ready, then awaits `before_ready`, and then reports it as ready.
pub(super) async fn pass_on(
    prober: Arc<Prober>,
    mut before_ready: Option<BoxFuture<'static, ()>>,
    mut observations: mpsc::Receiver<Observation>,
    events: mpsc::Sender<Event>,
) {
    let ready = Fuse::terminated();
    tokio::pin!(ready);
    // Look for the backend's connections in this machine's TCP tables, until `ConnectionsAt` redirects that
    // to the backend's own network namespace.
    let mut target = ScanTarget { pid: None, port: prober.address.port() };
    loop {
        let observation = tokio::select! {
            observation = observations.recv() => match observation {
                Some(observation) => observation,
                None => return,
            },
            result = &mut ready => match result {
                Ok(()) => Observation::Ready,
                Err(NeverReady::TimedOut) => readiness::timed_out(&prober, target).await,
                Err(NeverReady::OnlyErrors) => readiness::only_errors(&prober),
            },
        };
        match observation {
            Observation::Started => {
                let before_ready = OptionFuture::from(before_ready.take());
                ready.set(
                    readiness::gets_ready(&prober, target).and_then(|()| before_ready.map(|_| Ok(()))).fuse(),
                );
            }
            Observation::ConnectionsAt(at) => target = at,
            Observation::Ready | Observation::Exited { .. } | Observation::Killing => {
                // Drop the readiness probe, whose open connection would make the backend look busy.
                ready.set(Fuse::terminated());
            }
            _ => {}
        }
        let input = Input::Observed { backend: prober.backend.clone(), observation };
        if events.send(Event::Learned(input)).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::http::RunOptions;
    use std::time::Duration;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    /// An adopted backend is asked for an answer until its guard says that it has given one.
    #[tokio::test]
    async fn a_backend_that_is_ready_keeps_no_connection_of_the_drone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (observe, observations) = mpsc::channel(1);
        let (events, _learned) = mpsc::channel(2);
        let prober = Prober::new("ba".into(), listener.local_addr().unwrap(), RunOptions::default());
        tokio::spawn(pass_on(Arc::new(prober), None, observations, events));
        observe.send(Observation::Started).await.unwrap();
        let (mut question, _) = listener.accept().await.unwrap();
        observe.send(Observation::Ready).await.unwrap();
        let closed =
            tokio::time::timeout(Duration::from_secs(4), question.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok(), "it is still open");
    }
}
