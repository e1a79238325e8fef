//! The channels between the agent and the task that runs one backend.

use holdfast_agent::{Desired, DroneClock, Observation};
use holdfast_api::http::BackendMetrics;
use tokio::sync::{mpsc, watch};

#[derive(Debug, Clone)]
pub struct AgentLink {
    /// The clock to which the deadlines in `desired` refer.
    pub clock: DroneClock,
    pub desired: watch::Receiver<Desired>,
    pub observations: mpsc::Sender<Observation>,
}

impl AgentLink {
    pub(crate) async fn tell(&self, observation: Observation) {
        // The send fails only if the drone is exiting, and the guard then continues alone.
        let _ = self.observations.send(observation).await;
    }

    /// Sends a sample of resource usage, or drops it if the channel is full. The next one supersedes it.
    pub(super) fn offer_metrics(&self, metrics: BackendMetrics) {
        if let Ok(metrics) = serde_json::to_value(metrics) {
            let _ = self.observations.try_send(Observation::Metrics(metrics));
        }
    }

    /// Acknowledges lease renewals to the agent in place of a guard that has not started yet. Never returns.
    pub(crate) async fn acknowledge_renewals(&self) -> ! {
        let mut desired = self.desired.clone();
        while desired.changed().await.is_ok() {
            let latest = *desired.borrow_and_update();
            self.tell(Observation::Holds(latest.update(self.clock).hard_boot_ms)).await;
        }
        std::future::pending().await
    }

    /// Waits until termination is requested, or forever if the sender is dropped.
    pub(crate) async fn end_requested(&self) {
        let mut desired = self.desired.clone();
        if desired.wait_for(|desired| desired.end.is_some()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns a link for a wrapped runtime, and a future that forwards its observations to the agent. The
    /// future calls `on_start` when the backend starts, and returns true if all its processes are gone.
    pub(crate) fn relay(&self, mut on_start: impl FnMut()) -> (Self, impl Future<Output = bool>) {
        let (observations, mut observed) = mpsc::channel::<Observation>(self.observations.max_capacity());
        let forward = async move {
            while let Some(observation) = observed.recv().await {
                let is_last = matches!(observation, Observation::Gone | Observation::MayBeLeft);
                let is_gone = observation == Observation::Gone;
                if observation == Observation::Started {
                    on_start();
                }
                self.tell(observation).await;
                if is_last {
                    return is_gone;
                }
            }
            false
        };
        (Self { observations, ..self.clone() }, forward)
    }
}
