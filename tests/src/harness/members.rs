//! Changes of a cluster's membership.

use super::cluster::{Cluster, peer_addr};
use super::process::controller_flags;
use super::wait::{LONG, wait_until};
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{MemberChangeResult, SetMember};
use holdfast_client::{Client, ClientError};

/// Whether a refused change of the membership is to be asked for again: another one is in progress, or `kind`.
fn is_transient(error: &ClientError, kind: ApiErrorKind) -> bool {
    error.kind().is_some_and(|found| found == kind || found == ApiErrorKind::ChangeInProgress)
}

impl Cluster {
    /// Makes ready a controller with an empty data directory, and gives its index. It asks `join` to be added, or waits for
    /// [`Cluster::add`] if that is empty. Start it by [`Cluster::restart_controller`].
    pub fn new_controller(&mut self, join: &[String]) -> usize {
        let index = self.controllers.len();
        let label = format!("controller-{}", index + 1);
        let (listen, peer) = (self.ports.give(), self.ports.give());
        let mut process = self.controllers[0].sibling(label.clone(), self.dir().join(format!("{label}.log")));
        if process.flag("--files-dir").is_some() {
            process.set_flag("--files-dir", &self.dir().join(format!("{label}-files")).display().to_string());
        }
        let url = self.url_at(listen);
        for (name, value) in controller_flags(&self.dir().join(label), &url, &peer.to_string()) {
            process.set_flag(&name, &value);
        }
        if !join.is_empty() {
            process.set_flag("--join", &join.join(","));
        }
        self.controllers.push(process);
        self.addrs.push(listen);
        self.ids.push(None);
        index
    }

    /// Starts a new controller that joins through all that run, and waits until it votes. Gives its index.
    pub async fn join_controller(&mut self) -> usize {
        let running = (0..self.controllers.len()).filter(|index| self.controllers[*index].pid().is_some());
        let urls: Vec<_> = running.map(|index| self.url(index)).collect();
        let index = self.new_controller(&urls);
        self.restart_controller(index);
        self.wait_role(index, &["follower", "leader"]).await;
        index
    }

    /// Adds the waiting process at `index` to the cluster, and gives its new id. It is a learner at first.
    pub async fn add(&mut self, index: usize) -> u64 {
        let (client, peer_addr) = (self.client(), peer_addr(&self.controllers[index]));
        let request = SetMember { id: None, peer_addr };
        let done = wait_until(&format!("{} is added", request.peer_addr), LONG, async || {
            match client.set_member(&request).await {
                Ok(done) => Ok(done),
                // Its peer port may not listen yet.
                Err(error) if is_transient(&error, ApiErrorKind::InvalidRequest) => Err(error),
                Err(error) => panic!("adding {}: {error}", request.peer_addr),
            }
        })
        .await;
        self.ids[index] = Some(done.id);
        done.id
    }

    /// Removes a member for good, whether its process runs or not.
    pub async fn remove(&self, id: u64) {
        Self::remove_by(&self.client(), id).await;
    }

    /// As [`Cluster::remove`], by a client of the test's.
    pub async fn remove_by(client: &Client, id: u64) -> MemberChangeResult {
        wait_until(&format!("member {id} is removed"), LONG, async || match client.remove_member(id).await {
            Ok(done) => Ok(done),
            // Whether enough of the others answer is known only after some heartbeats.
            Err(error) if is_transient(&error, ApiErrorKind::ChangeUnsafe) => Err(error),
            Err(error) => panic!("removing member {id}: {error}"),
        })
        .await
    }

    /// Kills the controller at `index` and empties its disk. What is started on it is a new process, which waits; the
    /// member that it was will never answer again. Gives that member's id.
    pub fn wipe(&mut self, index: usize) -> u64 {
        self.controllers[index].kill9();
        let dir = self.controllers[index].flag("--data-dir").expect("every controller has one").to_owned();
        std::fs::remove_dir_all(&dir).unwrap_or_else(|e| panic!("emptying {dir}: {e}"));
        self.ids[index].take().unwrap_or_else(|| panic!("controller {index} was no member"))
    }

    /// As an operator does after a disk was lost: removes the member that was [wiped](Self::wipe), adds the emptied process
    /// at the same address, and waits until it votes. Gives its new id.
    pub async fn replace(&mut self, index: usize, lost_id: u64) -> u64 {
        if self.controllers[index].pid().is_none() {
            self.restart_controller(index);
        }
        self.remove(lost_id).await;
        let id = self.add(index).await;
        assert!(id > lost_id, "id {id} after {lost_id}");
        self.wait_role(index, &["follower", "leader"]).await;
        self.wait_controller(index).await;
        id
    }

    /// Waits until the controller at `index` has one of these roles, and gives its id.
    pub async fn wait_role(&mut self, index: usize, roles: &[&str]) -> u64 {
        let label = &self.controllers[index].label;
        let id = wait_until(&format!("{label} is {roles:?}"), LONG, async || {
            let info = self.info().await;
            match self.member(&info, index) {
                Some(member) if roles.contains(&member.role.as_str()) => Ok(member.id),
                _ => Err((info, self.controllers[index].log_tail())),
            }
        })
        .await;
        self.ids[index] = Some(id);
        id
    }

    /// Waits until the leader says this of the controller at `index`.
    pub async fn wait_problem(&self, index: usize, said: &str) {
        wait_until(&format!("{said:?} is said of {}", self.controllers[index].label), LONG, async || {
            let info = self.info().await;
            let problem = self.member(&info, index).and_then(|member| member.problem.as_deref());
            problem.is_some_and(|problem| problem.contains(said)).then_some(()).ok_or(info)
        })
        .await;
    }
}
