//! Tests the paths from proxies to drones: each drone opens a port as for a backend, and the proxies connect.

use super::{Probers, ProbingProgram, printable};
use axum::extract::ws::Message;
use futures::future::join_all;
use holdfast_api::delivery::{BlockedPath, ProxyPaths};
use holdfast_api::drone::MessageToDrone;
use holdfast_api::files_socket::Numbered;
use holdfast_api::names::is_same_cluster;
use holdfast_api::proxy::MessageToProxy;
use holdfast_api::reach::ProgramKind;
use holdfast_raft_store::Store;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::timeout;

const REPLY_TIMEOUT: Duration = Duration::from_secs(18);
const RELAY_TIMEOUT: Duration = Duration::from_secs(20);
const BLOCKED_MAX: usize = 1_024;

#[derive(Debug, Clone)]
pub enum PathReply {
    Drone(Result<SocketAddr, String>),
    Proxy(Vec<Option<String>>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DronePort {
    cluster: String,
    drone: String,
    address: SocketAddr,
}

/// A step of a path test, which a member runs on its own sessions. Controllers exchange it as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub enum PathStep {
    /// Asks the drones with these names, or all drones, to open their test ports.
    OpenPorts(Option<BTreeSet<String>>),
    TryPorts(Vec<DronePort>),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PathStepResult {
    ports: Vec<DronePort>,
    paths: ProxyPaths,
}

pub struct PathTest {
    /// The members whose drones are tested.
    pub drones_at: BTreeSet<u64>,
    /// If set, only drones with these names are tested.
    pub drones: Option<BTreeSet<String>>,
    /// The members whose proxies are tested.
    pub proxies_at: BTreeSet<u64>,
}

impl Probers {
    pub async fn test_paths(&self, store: &Store, test: PathTest) -> ProxyPaths {
        let opened = self.run_at(store, test.drones_at, PathStep::OpenPorts(test.drones)).await;
        let mut paths = self.run_at(store, test.proxies_at, PathStep::TryPorts(opened.ports)).await.paths;
        paths.blocked.sort();
        paths.unchecked.extend(opened.paths.unchecked);
        paths.unchecked.sort();
        paths.unchecked.dedup();
        paths
    }

    async fn run_at(&self, store: &Store, members: BTreeSet<u64>, step: PathStep) -> PathStepResult {
        let step = &step;
        let each = members.iter().copied().map(|member| async move {
            if member == store.id() {
                return Some(self.run_path_step(step).await);
            }
            let response = store.relay(member, serde_json::to_vec(step).ok()?, RELAY_TIMEOUT).await?;
            serde_json::from_slice(&response).ok()
        });
        let results: Vec<Option<PathStepResult>> = join_all(each).await;
        let mut all = PathStepResult::default();
        for (member, result) in members.iter().zip(results) {
            let Some(PathStepResult { ports, paths }) = result else {
                let why = "it does not respond";
                all.paths.unchecked.push(format!("the drones and proxies of controller {member}: {why}"));
                continue;
            };
            all.ports.extend(ports);
            all.paths.working += paths.working;
            all.paths.blocked.extend(paths.blocked);
            all.paths.unchecked.extend(paths.unchecked);
        }
        all
    }

    pub async fn run_path_step(&self, step: &PathStep) -> PathStepResult {
        let mut requests = Vec::new();
        {
            let mut registry = self.0.lock();
            registry.last_request += 1;
            let id = registry.last_request;
            for (program, _, replies) in registry.sessions.values() {
                if let Some(body) = step.message_to(program, id) {
                    requests.push(request(program.clone(), Numbered { id, body }, replies.subscribe()));
                }
            }
        }
        let mut result = PathStepResult::default();
        for (program, reply) in join_all(requests).await {
            result.add(step, program, reply);
        }
        result
    }
}

impl PathStep {
    /// Returns this step's message for `program`, or `None` if it takes no part.
    fn message_to(&self, program: &ProbingProgram, id: u64) -> Option<String> {
        match (self, program.kind) {
            (Self::OpenPorts(Some(names)), _) if !names.contains(&program.name) => None,
            (Self::OpenPorts(_), ProgramKind::Drone) => {
                serde_json::to_string(&MessageToDrone::OpenTestPort { id }).ok()
            }
            (Self::TryPorts(_), ProgramKind::Proxy) => {
                let body = self.ports_in(&program.cluster).iter().map(|port| port.address).collect();
                serde_json::to_string(&MessageToProxy::TryTestPorts(Numbered { id, body })).ok()
            }
            _ => None,
        }
    }

    fn ports_in(&self, cluster: &str) -> Vec<&DronePort> {
        let Self::TryPorts(ports) = self else { return Vec::new() };
        ports.iter().filter(|port| is_same_cluster(&port.cluster, cluster)).collect()
    }
}

impl PathStepResult {
    fn add(&mut self, step: &PathStep, program: ProbingProgram, reply: Result<PathReply, String>) {
        let ProbingProgram { kind, cluster, name, .. } = program;
        match reply {
            Err(why) | Ok(PathReply::Drone(Err(why))) => {
                self.paths.unchecked.push(format!("{kind} {name}: {}", printable(&why)));
            }
            Ok(PathReply::Drone(Ok(address))) => self.ports.push(DronePort { cluster, drone: name, address }),
            Ok(PathReply::Proxy(problems)) => {
                for (port, problem) in step.ports_in(&cluster).into_iter().zip(problems) {
                    self.paths.working += u64::from(problem.is_none());
                    self.paths.blocked.extend(problem.map(|problem| BlockedPath {
                        cluster: port.cluster.clone(),
                        drone: port.drone.clone(),
                        proxy: name.clone(),
                        problem: format!("{}: {}", port.address, printable(&problem)),
                    }));
                }
                self.paths.blocked.truncate(BLOCKED_MAX);
            }
        }
    }
}

async fn request(
    program: ProbingProgram,
    message: Numbered<String>,
    mut replies: broadcast::Receiver<Numbered<PathReply>>,
) -> (ProbingProgram, Result<PathReply, String>) {
    let Some(out) = program.out.clone() else {
        return (program, Err("it takes no part in this test".to_owned()));
    };
    let replied = async move {
        out.upgrade()?.send(Message::text(message.body)).await.ok()?;
        loop {
            let reply = replies.recv().await.ok()?;
            if reply.id == message.id {
                return Some(reply.body);
            }
        }
    };
    let reply = timeout(REPLY_TIMEOUT, replied).await.ok().flatten();
    (program, reply.ok_or_else(|| "it did not reply".to_owned()))
}
