//! Three controllers with their default settings and two drones.

use super::System;
use crate::holdfast::hosted::Hosted;
use holdfast_tests::harness::Process;
use holdfast_tests::hosts::{CLUSTER, Host, HostClient, Network};
use serde_json::{Value, json};

impl System for Hosted {
    fn net(&self) -> &Network {
        &self.net
    }

    fn node(&mut self, at: usize) -> &mut Process {
        &mut self.controllers[at].process
    }

    fn drone(&mut self) -> Option<&mut Host> {
        self.drones.first_mut()
    }

    fn client(&self) -> HostClient {
        self.client.client()
    }

    fn write(&self, node: usize, key: &str) -> (String, Value) {
        let spawn = json!({"cluster": CLUSTER, "executable": {"command": ["true"]}});
        let body = json!({"key": {"name": key}, "spawn_config": spawn});
        (format!("{}/ctrl/connect", self.controllers[node].url()), body)
    }

    async fn leader(&self) -> usize {
        Hosted::leader(self).await
    }

    async fn wait_whole(&self) {
        Hosted::wait_whole(self).await;
    }
}
