//! Distinguishes keys that expired because their machine went down from keys lost to a failover.

use holdfast_api::machine::drone_name;
use holdfast_api::machines::API_PORT;
use holdfast_api::watch::KeyEvent;
use holdfast_client::Client;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Caches, for each drone that lost a key, the name of its machine if that machine was down.
#[derive(Default)]
pub(super) struct LostMachines(BTreeMap<String, Option<String>>);

impl LostMachines {
    /// Returns the machine that ran an expired key's backend, if it hosts a controller and is unreachable.
    pub(super) async fn of_key(&mut self, client: &Client, expired: &KeyEvent) -> Option<String> {
        let backends = client.key_status(&expired.name, &expired.namespace).await.ok()?.backends;
        let drone = backends.into_iter().find(|backend| backend.fencing_token == expired.token)?.drone;
        if !self.0.contains_key(&drone) {
            self.0.insert(drone.clone(), lost_machine(client, &drone).await);
        }
        self.0.get(&drone)?.clone()
    }
}

async fn lost_machine(client: &Client, drone: &str) -> Option<String> {
    let mut machines = client.list_machines().await.ok()?.into_iter();
    let machine = machines.find(|machine| machine.member.is_some() && drone_name(&machine.name) == drone)?;
    is_down(&machine.address, API_PORT).await.then_some(machine.name)
}

/// Returns true if the machine is unreachable. A refused connection means that only its controller is down.
async fn is_down(address: &str, port: u16) -> bool {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await {
        Ok(connected) => connected.is_err_and(|error| {
            matches!(error.kind(), ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
        }),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_machine_is_down_only_if_it_neither_accepts_nor_refuses() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = socket.local_addr().unwrap().port();
        assert!(!is_down("127.0.0.1", port).await);
        // Its queue takes one connection, and the next gets no response.
        let _listener = socket.listen(0).unwrap();
        assert!(!is_down("127.0.0.1", port).await);
        assert!(is_down("127.0.0.1", port).await);
    }
}
