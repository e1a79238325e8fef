//! Simulated drones that hold keys: they renew them, end them, or forget them, and write down every renewal and every end.

use super::clients::SIM_POOL;
use super::site::EXPIRY_MS;
use crate::checker::history::{Action, History, Holder, Operation, boot_us};
use crate::hosts::CLUSTER;
use crate::sim_drone::{Identity, LocalClock, SimDrone, SimError, exited};
use holdfast_api::drone::{Action as Order, ActionMessage, MessageToDrone, RenewKeysResponse};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// Longest wait for a message before it looks what is due.
const TICK: Duration = Duration::from_millis(40);
/// Interval of heartbeats.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(300);
/// A controller that owes an answer for so long is given up, as a real drone does.
const SILENT_US_MAX: u64 = 3_000_000;
/// Pause before it connects again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
const EXPIRY_US: u64 = EXPIRY_MS * 1_000;

/// How a holder behaves once it has renewed often enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// It reports its end.
    Release,
    /// It is silent until its key has expired, and reports its end later.
    Forget,
    /// It is silent, and tries to renew when its key has or has nearly expired.
    ReturnLate,
}

/// A key that this drone was ordered to hold.
#[derive(Debug)]
struct Held {
    key: String,
    token: u64,
    end: End,
    renewals_left: u32,
    /// When it does its next thing.
    due_us: u64,
    /// When the renewal was sent that has no answer yet.
    asked_us: Option<u64>,
    /// It does nothing more but report its end when it is due.
    is_ending: bool,
}

/// An end that is not acknowledged yet.
#[derive(Debug)]
struct Report {
    key: String,
    token: u64,
    began_us: u64,
    /// In this session, and when it was sent there.
    sent: Option<(i64, u64)>,
}

/// A drone and the keys that it holds.
pub(super) struct HolderDrone {
    name: String,
    identity: Identity,
    history: Arc<History>,
    stop: Arc<AtomicBool>,
    random: StdRng,
    clock: LocalClock,
    held: BTreeMap<String, Held>,
    reports: BTreeMap<String, Report>,
}

impl HolderDrone {
    pub(super) fn new(name: &str, seed: u64, history: Arc<History>, stop: Arc<AtomicBool>) -> Self {
        let mut identity = Identity::new(CLUSTER, name, "one");
        SIM_POOL.clone_into(&mut identity.pool);
        Self {
            name: name.to_owned(),
            identity,
            history,
            stop,
            random: StdRng::seed_from_u64(seed),
            clock: LocalClock::default(),
            held: BTreeMap::new(),
            reports: BTreeMap::new(),
        }
    }

    /// Holds keys until the run stops.
    pub(super) async fn run(mut self, urls: Vec<String>) {
        for url in urls.iter().cycle() {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            if let Ok(mut drone) = SimDrone::connect(url, &self.identity).await {
                // It ends with the session, however that ends.
                let _ = self.session(&mut drone).await;
            }
            // What had no answer in that session never gets one.
            self.held.values_mut().for_each(|held| held.asked_us = None);
            self.reports.values_mut().for_each(|report| report.sent = None);
            sleep(RECONNECT_PAUSE).await;
        }
        for (backend, report) in std::mem::take(&mut self.reports) {
            self.record(
                &report.key,
                report.began_us,
                None,
                Action::Release { holder: holder(&backend, report.token) },
            );
        }
    }

    fn record(&self, key: &str, began_us: u64, ended_us: Option<u64>, action: Action) {
        self.history.record(Operation {
            key: key.to_owned(),
            client: self.name.clone(),
            began_us,
            ended_us,
            action,
        });
    }

    async fn session(&mut self, drone: &mut SimDrone) -> Result<(), SimError> {
        drone.start_heartbeats(self.clock, HEARTBEAT_EVERY);
        while !self.stop.load(Ordering::Relaxed) {
            self.do_what_is_due(drone).await?;
            match drone.recv(TICK).await {
                Ok(MessageToDrone::Action(order)) => self.obey(drone, order).await?,
                Ok(MessageToDrone::RenewKeysResponse(answer)) => self.renewed(answer),
                Ok(MessageToDrone::AckEvent { event_id }) => self.acknowledged(event_id),
                Ok(_) | Err(SimError::Timeout(_)) => {}
                Err(end) => return Err(end),
            }
            let renewals = self.held.values().filter_map(|held| held.asked_us);
            let oldest =
                renewals.chain(self.reports.values().filter_map(|report| Some(report.sent?.1))).min();
            if oldest.is_some_and(|sent_us| boot_us() - sent_us > SILENT_US_MAX) {
                return Err(SimError::Timeout("answer"));
            }
        }
        Ok(())
    }

    async fn do_what_is_due(&mut self, drone: &mut SimDrone) -> Result<(), SimError> {
        let now_us = boot_us();
        let due = |held: &Held| held.asked_us.is_none() && held.due_us <= now_us;
        let ended: Vec<String> = self
            .held
            .iter()
            .filter(|(_, held)| held.is_ending && due(held))
            .map(|(id, _)| id.clone())
            .collect();
        ended.iter().for_each(|backend| self.end(backend));
        let mut renewals = Vec::new();
        for (backend, held) in self.held.iter_mut().filter(|(_, held)| due(held)) {
            held.asked_us = Some(now_us);
            renewals.push((backend.clone(), held.token));
        }
        if !renewals.is_empty() {
            drone.send_renewals(&renewals, self.clock.now_ms()).await?;
        }
        for (backend, report) in self.reports.iter_mut().filter(|(_, report)| report.sent.is_none()) {
            report.sent = Some((drone.report(backend, Some(report.token), exited()).await?, now_us));
        }
        Ok(())
    }

    /// Reports the end of a backend, from the next turn on.
    fn end(&mut self, backend: &str) {
        if let Some(Held { key, token, .. }) = self.held.remove(backend) {
            self.reports.insert(backend.to_owned(), Report { key, token, began_us: boot_us(), sent: None });
        }
    }

    async fn obey(&mut self, drone: &mut SimDrone, order: ActionMessage) -> Result<(), SimError> {
        let (backend, now_us) = (order.backend_id, boot_us());
        match order.action {
            Order::Spawn { key, .. } => {
                // An order that was not acknowledged comes again.
                if !self.held.contains_key(&backend) && !self.reports.contains_key(&backend) {
                    let (name, token) = (key.key.name, key.token);
                    self.record(
                        &name,
                        now_us,
                        Some(now_us),
                        Action::Spawn { holder: holder(&backend, token) },
                    );
                    let end = match self.random.random_range(0..10) {
                        0..5 => End::Release,
                        5..8 => End::Forget,
                        _ => End::ReturnLate,
                    };
                    let held = Held {
                        key: name,
                        token,
                        end,
                        renewals_left: self.random.random_range(0..5),
                        due_us: now_us + self.random.random_range(0..1_000_000),
                        asked_us: None,
                        is_ending: false,
                    };
                    self.held.insert(backend, held);
                }
            }
            // One that returns late ignores the order at first, and asks for its key once more.
            Order::Terminate { .. } => match self.held.get_mut(&backend) {
                Some(held) if held.end == End::ReturnLate && !held.is_ending => held.due_us = now_us,
                _ => self.end(&backend),
            },
        }
        drone.ack(&order.action_id).await
    }

    fn renewed(&mut self, answer: RenewKeysResponse) {
        let now_us = boot_us();
        for key in answer.keys {
            let Some(held) = self.held.get_mut(&key.backend) else { continue };
            let Some(asked_us) = held.asked_us.take() else { continue };
            let is_renewed = key.deadlines.is_some();
            let (name, action) =
                (held.key.clone(), Action::Renew { holder: holder(&key.backend, held.token), is_renewed });
            if !is_renewed {
                (held.is_ending, held.due_us) = (true, now_us);
            } else if held.renewals_left > 0 {
                held.renewals_left -= 1;
                held.due_us = now_us + self.random.random_range(300_000..1_500_000);
            } else {
                let wait_us = match held.end {
                    End::Release => self.random.random_range(0..500_000),
                    End::Forget => EXPIRY_US + self.random.random_range(1_000_000..5_000_000),
                    End::ReturnLate => self.random.random_range(EXPIRY_US - 1_000_000..EXPIRY_US + 2_000_000),
                };
                (held.is_ending, held.due_us) = (held.end != End::ReturnLate, now_us + wait_us);
            }
            // With neither deadlines nor a reason it was renewed too late to be of use, or was not: unknown.
            if is_renewed || key.refused.is_some() {
                self.record(&name, asked_us, Some(now_us), action);
            }
        }
    }

    fn acknowledged(&mut self, event_id: i64) {
        let is_meant = |report: &Report| report.sent.is_some_and(|(id, _)| id == event_id);
        let found =
            self.reports.iter().find(|(_, report)| is_meant(report)).map(|(backend, _)| backend.clone());
        let Some(backend) = found else { return };
        if let Some(report) = self.reports.remove(&backend) {
            let action = Action::Release { holder: holder(&backend, report.token) };
            self.record(&report.key, report.began_us, Some(boot_us()), action);
            self.identity.disk.forget(&backend);
        }
    }
}

fn holder(backend: &str, token: u64) -> Holder {
    Holder { backend: backend.to_owned(), token }
}
