//! Clients that keep the locks that they acquire, and renew them.

use super::Cluster;
use super::http::{HttpClient, lock_headers, post};
use crate::load::{self, Client, Measured, Span, float};
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem};
use crate::usage::{Servers, own_cpu_s};
use futures::future::try_join_all;
use holdfast_api::limits::ROUND_LOCKS_MAX;
use holdfast_api::lock::{LockLease, NamedLock, RenewLocks, RenewedLocks};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Acquires a free lock. A retry must have the same `headers`.
pub async fn acquire(http: &mut HttpClient, name: &str, headers: &str) -> Result<LockLease> {
    let body = format!(r#"{{"name":"{name}","holder":"bench"}}"#);
    serde_json::from_slice(post(http, "/ctrl/key/acquire", headers, &body).await?).during("a lease")
}

/// Acquires one free lock after another, and keeps them all.
pub struct LongLocker {
    http: HttpClient,
    client: usize,
    held: VecDeque<NamedLock>,
    /// The time of the next renewal and the renewal interval, once it is measured.
    schedule: Option<(Instant, Duration)>,
}

impl LongLocker {
    /// Returns `count` clients.
    pub async fn open(cluster: &Cluster, count: usize, place: NodeChoice) -> Result<Vec<Self>> {
        let mut clients = Vec::with_capacity(count);
        for client in 0..count {
            let http = cluster.open_for_locks(client, place).await?;
            clients.push(Self { http, client, held: VecDeque::new(), schedule: None });
        }
        Ok(clients)
    }

    /// Measures clients that renew at the interval `every`, evenly staggered. A last renewal of all locks
    /// extends the window, so that it includes the first renewal of every lock that it counts.
    pub async fn measure(
        clients: Vec<Self>,
        span: Span,
        every: Duration,
        servers: &Servers,
    ) -> Result<Measured> {
        let window = |measured| Span { warm_up: Duration::ZERO, measured };
        let (_, mut clients) = load::run(clients, window(span.warm_up), servers).await?;
        try_join_all(clients.iter_mut().map(Self::renew_all)).await?;

        let step = every.div_f64(float(clients.len() as u64));
        for (client, turn) in clients.iter_mut().zip(0..) {
            client.schedule = Some((Instant::now() + step * turn, every));
        }
        let (mut measured, mut clients) = load::run(clients, window(span.measured), servers).await?;

        let cpu_s = servers.cpu_s()?;
        let driver_cpu_s = own_cpu_s(std::process::id())?;
        let written = servers.written_bytes()?;
        let begin = Instant::now();
        try_join_all(clients.iter_mut().map(Self::renew_all)).await?;
        measured.seconds += begin.elapsed().as_secs_f64();
        measured.servers_cpu_s += servers.cpu_s()? - cpu_s;
        measured.driver_cpu_s += own_cpu_s(std::process::id())? - driver_cpu_s;
        servers.sync()?;
        measured.bytes_per_op +=
            float(servers.written_bytes()?.saturating_sub(written)) / float(measured.ops);
        Ok(measured)
    }

    /// Sends each of the client's rounds. It is an error if a lock is not renewed.
    async fn renew_all(&mut self) -> Result<()> {
        for (number, keys) in self.held.make_contiguous().chunks(ROUND_LOCKS_MAX).enumerate() {
            let round = format!("{:016x}{number:016x}", self.client);
            let request = RenewLocks { round, namespace: String::new(), keys: keys.to_vec() };
            let body = serde_json::to_string(&request).during("a round")?;
            let response = post(&mut self.http, "/ctrl/key/renew-round", "", &body).await?;
            let response: RenewedLocks = serde_json::from_slice(response).during("a round's response")?;
            let renewed: usize = response.renewed.iter().map(|lease| lease.tokens.len()).sum();
            if renewed != keys.len() {
                return problem(format!("a round renewed {renewed} of {} locks", keys.len()));
            }
        }
        Ok(())
    }
}

impl Client for LongLocker {
    async fn once(&mut self) -> Result<u64> {
        if let Some((due, every)) = &mut self.schedule
            && *due <= Instant::now()
        {
            *due += *every;
            self.renew_all().await?;
            return Ok(0);
        }
        let name = format!("load-{}-{}", self.client, self.held.len());
        let LockLease { token, .. } = acquire(&mut self.http, &name, &lock_headers()).await?;
        self.held.push_back(NamedLock { name, token });
        Ok(1)
    }
}

/// Renews the locks of a [`LongLocker`] in turn, each by a request of its own.
pub struct LockRenewer(pub LongLocker);

impl Client for LockRenewer {
    async fn once(&mut self) -> Result<u64> {
        let NamedLock { name, token } = self.0.held.front().during("no lock to renew")?;
        let body = format!(r#"{{"name":"{name}","token":{token}}}"#);
        post(&mut self.0.http, "/ctrl/key/renew", "", &body).await?;
        self.0.held.rotate_left(1);
        Ok(1)
    }
}
