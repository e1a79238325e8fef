//! Faults that can stop all writes for long enough that the cluster's verdict must say so.
//!
//! Each locks the membership and all controllers, since a new member or a reboot would end the outage early.

use super::faults::pick;
use super::peer_certificates::{CertificateFlaw, LOADED_WITHIN};
use super::site::TortureHosts;
use crate::harness::fill_disk_leaving;
use crate::hosts::Host;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::sleep;

/// Half of the default `--disk-reserve`: no controller may lead, but no write to a disk fails.
const LEFT_BYTES: u64 = 32 << 20;

impl TortureHosts {
    /// Locks the controllers in their order, as a power cut of all does.
    async fn lock_controllers(&self) -> Vec<MutexGuard<'_, Host>> {
        let mut hosts = Vec::new();
        for node in &self.controllers {
            hosts.push(node.host.lock().await);
        }
        hosts
    }

    /// Takes the free space of every member's disk below its reserve.
    pub(super) async fn fill_all_disks(&self, lasts: Duration, target: &mut String) -> Result<u64, String> {
        "all members".clone_into(target);
        let membership = self.membership.lock().await;
        let hosts = self.lock_controllers().await;
        let members = self.members();
        for root in members.iter().filter_map(|node| node.disk()) {
            fill_disk_leaving(&root, LEFT_BYTES).map_err(|error| format!("filling a disk: {error}"))?;
        }
        sleep(lasts).await;
        for node in &members {
            node.free_disk().map_err(|error| format!("emptying a disk: {error}"))?;
        }
        drop((hosts, membership));
        self.recover(&members).await
    }

    /// Renews the peer certificate with a bad one, and restarts one member or two, which closes the connections
    /// that still worked. After `lasts` it renews the certificate with a good one. With two restarts writes
    /// stop. With one, no election follows the repair, so nothing makes the members dial each other again.
    pub(super) async fn spoil_certificates(
        &self,
        choice: u64,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let flaw = pick(&CertificateFlaw::ALL, choice);
        let renew = |flaw| self.certificates.renew(flaw).map_err(|error| format!("renewing: {error}"));
        let membership = self.membership.lock().await;
        let mut hosts = self.lock_controllers().await;
        let members = self.members();
        let mut restarted = members.clone();
        restarted.rotate_left(pick(&[0, 1, 2], choice >> 8));
        restarted.truncate(pick(&[1, 2], choice >> 40));
        let names: Vec<&str> = restarted.iter().map(|member| member.name.as_str()).collect();
        *target = format!("{} ({flaw:?})", names.join(" and "));
        renew(Some(flaw))?;
        sleep(LOADED_WITHIN).await;
        for member in &restarted {
            hosts[member.at].process.kill9();
            hosts[member.at].process.start();
        }
        sleep(lasts.saturating_sub(LOADED_WITHIN)).await;
        renew(None)?;
        for member in &restarted {
            // A controller may refuse to start with such a certificate.
            let process = &mut hosts[member.at].process;
            if process.ended().is_some() {
                process.kill9();
                process.start();
            }
        }
        drop((hosts, membership));
        self.recover(&members).await
    }
}
