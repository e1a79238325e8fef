//! What operators do to the machines of process drones: move their data, clone them and replace them.

use super::faults::{EXIT_WITHIN, take};
use super::schedule::{Fault, Planned};
use super::site::{ENGINE_DRONE, Node, TortureHosts, install_backend};
use crate::checker::history::boot_us;
use crate::hosts::Host;
use nix::sys::signal::Signal;
use nix::unistd::syncfs;
use std::fs::File;
use std::process::Command;
use std::time::Duration;
use tokio::time::sleep;

impl TortureHosts {
    /// Makes one of these faults, and waits until the drone can be scheduled to again.
    pub(super) async fn change_machine(
        &self,
        planned: Planned,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let drones: Vec<&Node> = self.drones[..ENGINE_DRONE].iter().collect();
        let (node, mut host) = take(&drones, planned.choice).await;
        target.clone_from(&node.name);
        let label = format!("{}-at-{}", node.name, planned.at_ms);
        let mut clone = None;
        if planned.fault == Fault::ReplacedMachine {
            node.replace_machine(&mut host);
        } else {
            if planned.fault == Fault::ClonedDrone {
                clone = Some(self.start_clone(node, &label));
                sleep(lasts).await;
            }
            host.process.signal(Signal::SIGHUP);
            host.process.wait(EXIT_WITHIN).await;
        }
        if planned.fault == Fault::CopiedDataDir {
            let copy = node.machine().mount_point().join(&label);
            let reached = node.machine().reach(&copy).ok_or("the machine is off")?;
            // It fails for the files that guards delete meanwhile, and an operator's copy would lack those too.
            let copied = Command::new("cp").arg("-a").arg(host.process.data_dir()).arg(&reached).output();
            copied.map_err(|error| format!("cp: {error}"))?;
            let synced = File::open(reached).and_then(|copy| Ok(syncfs(copy)?));
            synced.map_err(|error| format!("syncing the copy: {error}"))?;
            host.set_data_dir(&copy);
        }
        sleep(lasts).await;
        host.process.start();
        if let Some(mut clone) = clone {
            sleep(lasts).await;
            clone.process.signal(Signal::SIGTERM);
            clone.process.wait(EXIT_WITHIN).await;
        }
        drop(host);
        let healed_us = boot_us();
        self.wait_drone(node).await?;
        Ok(healed_us)
    }

    /// Starts a drone with this one's name and an empty data directory, on the first host of clients.
    fn start_clone(&self, node: &Node, label: &str) -> Host {
        let urls: Vec<String> = self.controllers.iter().map(|node| node.url.clone()).collect();
        let mut clone =
            Host::drone(&self.net, self.controllers.len() + self.drones.len(), label, &urls, &self.dir);
        clone.process.set_flag("--name", &node.name);
        install_backend(&mut clone);
        self.offer_store(&mut clone);
        self.set_isolation(&mut clone);
        clone.process.start();
        clone
    }
}
