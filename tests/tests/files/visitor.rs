//! Clients of one key URL, and what they have seen acknowledged.

use super::key::Found;
use crate::support::wall_ms;
use holdfast_tests::harness::{Answer, KeySocket, KeyUrl, LONG, wait_until};
use holdfast_tests::hosts::HostClient;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Time between two requests of a writer. It leaves CPU time to the tests that run in parallel.
const PAUSE: Duration = Duration::from_millis(20);

/// A write that has been acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Ack {
    pub row: u64,
    /// By [`wall_ms`].
    pub at_ms: u64,
}

#[track_caller]
pub fn assert_none_lost(acks: &[Ack], sorted_rows: &[u64], place: &str) {
    let lost: Vec<_> = acks.iter().filter(|ack| sorted_rows.binary_search(&ack.row).is_err()).collect();
    assert!(lost.is_empty(), "{place} lacks {} of {} acknowledged rows: {lost:?}", lost.len(), acks.len());
}

#[derive(Default)]
struct Ledger {
    last_row: u64,
    acks: Vec<Ack>,
    failures: Vec<String>,
}

/// Its clones share one ledger.
#[derive(Clone)]
pub struct Visitor {
    http: HostClient,
    proxy: SocketAddr,
    url: KeyUrl,
    ledger: Arc<Mutex<Ledger>>,
}

impl Visitor {
    pub fn new(http: HostClient, proxy: SocketAddr, url: KeyUrl) -> Self {
        Self { http, proxy, url, ledger: Arc::default() }
    }

    /// Oldest first.
    pub fn acks(&self) -> Vec<Ack> {
        self.ledger.lock().acks.clone()
    }

    /// The writes that were not acknowledged.
    pub fn failures(&self) -> Vec<String> {
        self.ledger.lock().failures.clone()
    }

    pub async fn send(&self, method: Method, path: &str) -> Result<Answer, String> {
        self.http.open(&self.url, self.proxy, method, path).await
    }

    pub async fn open_socket(&self) -> Result<KeySocket, String> {
        self.http.open_socket(&self.url, self.proxy).await
    }

    /// Sends one GET.
    pub async fn try_read(&self) -> Result<Found, String> {
        let env: Value = self.send(Method::GET, "/").await?.success()?;
        Ok(Found { rows: serde_json::from_value(env["rows"].clone()).unwrap(), env })
    }

    pub async fn read(&self) -> Found {
        wait_until("the key URL responds", LONG, async || self.try_read().await).await
    }

    /// Reads the rows, which must include all that were acknowledged before.
    pub async fn read_all(&self) -> Found {
        let acks = self.acks();
        let found = self.read().await;
        assert_none_lost(&acks, &found.rows, "the backend");
        found
    }

    /// Sends one write, of a row that no other has.
    pub async fn try_write(&self) -> Result<Answer, String> {
        let row = {
            let mut ledger = self.ledger.lock();
            ledger.last_row += 1;
            ledger.last_row
        };
        let response = self.send(Method::POST, &format!("/add/{row}")).await;
        match &response {
            Ok(answer) if answer.status.is_success() => {
                self.ledger.lock().acks.push(Ack { row, at_ms: wall_ms() });
            }
            failure => self.ledger.lock().failures.push(format!("row {row}: {failure:?}")),
        }
        response
    }

    /// Writes until a row is acknowledged.
    pub async fn write(&self) {
        wait_until("a write is acknowledged", LONG, async || self.try_write().await?.success::<Value>())
            .await;
    }

    /// Waits until so many further writes are acknowledged.
    pub async fn wait_acks(&self, count: usize) {
        let goal = self.ledger.lock().acks.len() + count;
        wait_until(&format!("{count} more writes are acknowledged"), LONG, async || {
            let ledger = self.ledger.lock();
            if ledger.acks.len() >= goal { Ok(()) } else { Err(ledger.failures.last().cloned()) }
        })
        .await;
    }

    /// Starts clients that each send one write after another.
    pub fn writers(&self, count: usize) -> Writers {
        let mut writers = Writers { tasks: JoinSet::new(), is_over: Arc::default() };
        for _ in 0..count {
            let (visitor, is_over) = (self.clone(), Arc::clone(&writers.is_over));
            writers.tasks.spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    // The ledger has the result.
                    let _ = visitor.try_write().await;
                    // Pauses of different lengths keep the writers from falling into step with the saves.
                    sleep(PAUSE.mul_f64(2.0 * rand::random::<f64>())).await;
                }
            });
        }
        writers
    }
}

/// Dropping this abandons their requests.
pub struct Writers {
    tasks: JoinSet<()>,
    is_over: Arc<AtomicBool>,
}

impl Writers {
    /// Waits for the responses to their last requests.
    pub async fn finish(self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
    }
}
