//! Clients whose locks are held long enough to be renewed. Each renewal of a lock is a request and a log entry.

use super::Cluster;
use super::http::{HttpClient, lock_headers};
use crate::load::Client;
use crate::locks::post;
use crate::place::NodeChoice;
use crate::problem::{During, Result};
use holdfast_api::lock::LockLease;
use std::collections::VecDeque;

/// Acquires one free lock after another, and renews each once.
pub struct LongLocker {
    http: HttpClient,
    client: usize,
    number: u64,
    /// The bodies of the renewals that are still to be sent, oldest first.
    renewals: VecDeque<String>,
    /// How many more locks it acquires before it renews one.
    lag: usize,
}

impl LongLocker {
    /// Returns `count` clients. Each renews a lock after it has acquired `lag` further ones.
    pub async fn open(cluster: &Cluster, count: usize, place: NodeChoice, lag: usize) -> Result<Vec<Self>> {
        let mut clients = Vec::with_capacity(count);
        for client in 0..count {
            let http = HttpClient::open(cluster.addr(client, place)).await?;
            clients.push(Self { http, client, number: 0, renewals: VecDeque::new(), lag });
        }
        Ok(clients)
    }

    /// Sends the oldest renewal and returns its body.
    async fn renew(&mut self) -> Result<String> {
        let body = self.renewals.pop_front().during("no lock to renew")?;
        post(&mut self.http, "/ctrl/key/renew", "", &body).await?;
        Ok(body)
    }
}

impl Client for LongLocker {
    async fn once(&mut self) -> Result<u64> {
        if self.renewals.len() > self.lag {
            self.renew().await?;
            return Ok(0);
        }
        self.number += 1;
        let name = format!("load-{}-{}", self.client, self.number);
        let headers = lock_headers(true);
        let body = format!(r#"{{"name":"{name}","holder":"bench"}}"#);
        let lease = post(&mut self.http, "/ctrl/key/acquire", &headers, &body).await?;
        let LockLease { token, .. } = serde_json::from_slice(lease).during("a lease")?;
        self.renewals.push_back(format!(r#"{{"name":"{name}","token":{token}}}"#));
        Ok(1)
    }
}

/// Renews the locks that a [`LongLocker`] has not renewed yet, in turn and again and again.
pub struct LockRenewer(pub LongLocker);

impl Client for LockRenewer {
    async fn once(&mut self) -> Result<u64> {
        let body = self.0.renew().await?;
        self.0.renewals.push_back(body);
        Ok(1)
    }
}
