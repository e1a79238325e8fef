//! Clients that connect to keys and read them all the time, and write down what they are answered.

use super::site::TortureHosts;
use crate::checker::history::{Action, Holder, Operation, boot_us};
use crate::harness::Answer;
use crate::hosts::{CLUSTER, HostClient, NoAnswer};
use holdfast_api::http::{ConnectResponse, KeyInfo};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The pool of the simulated drones.
pub(super) const SIM_POOL: &str = "sim";
/// The namespace of keys that simulated drones hold.
const SIM_NAMESPACE: &str = "sim";
/// Keys of simulated drones at a time, and after how long each gets another name, so that histories stay short.
const SIM_KEYS: (u64, u64) = (8, 20_000_000);
/// The same for the keys of real drones.
const REAL_KEYS: (u64, u64) = (4, 60_000_000);
/// Longest wait for an answer. Then the outcome is unknown.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// Longest pause between two requests of a client, in milliseconds.
const PAUSE_MS_MAX: u64 = 160;
/// For how long a connect may wait for a key whose backend is ending, in milliseconds.
const WAITS_MS: [u64; 3] = [0, 200, 1_500];
/// How long a backend lives that nothing ends, in milliseconds.
const LIVES_MS: std::ops::Range<u64> = 2_000..45_000;
/// The share of real backends that are containers. They compete with processes for the same keys.
const CONTAINER_SHARE: f64 = 0.4;
/// The share of connects that are sent as a call of a batch.
const BATCH_SHARE: f64 = 0.25;

/// A key's name, and its namespace.
struct Key {
    name: String,
    namespace: &'static str,
}

impl Key {
    fn is_real(&self) -> bool {
        self.namespace.is_empty()
    }
}

/// Whether the holders of a key renew and end it where the history does not show it.
pub(super) fn is_held_unseen(key: &str) -> bool {
    key.starts_with("real-")
}

/// One client.
pub(super) struct Client<'a> {
    pub(super) site: &'a TortureHosts,
    pub(super) number: usize,
    pub(super) began_us: u64,
    pub(super) stop: &'a AtomicBool,
}

impl Client<'_> {
    /// Asks until the run stops.
    pub(super) async fn run(self, seed: u64) {
        let mut random = StdRng::seed_from_u64(seed ^ self.number as u64);
        let http = self.site.clients[self.number % self.site.clients.len()].client();
        let mut at = self.number;
        for request in 0_u64.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let url = &self.site.controllers[at % self.site.controllers.len()].url;
            let key = self.any_key(&mut random);
            let is_answered = if random.random_bool(0.5) {
                self.read(&http, url, &key).await
            } else {
                let offered = format!("ba-{}-{request}", self.number);
                self.connect(&http, url, &key, offered, &mut random).await
            };
            // A client stays with a controller that answers, and now and then tries another.
            if !is_answered || random.random_bool(0.05) {
                at += 1;
            }
            sleep(Duration::from_millis(random.random_range(0..PAUSE_MS_MAX))).await;
        }
    }

    fn any_key(&self, random: &mut StdRng) -> Key {
        let (kind, namespace, (count, renamed_us)) = match random.random_bool(0.2) {
            true => ("real", "", REAL_KEYS),
            false => ("sim", SIM_NAMESPACE, SIM_KEYS),
        };
        let epoch = (boot_us() - self.began_us) / renamed_us;
        Key { name: format!("{kind}-{}-{epoch}", random.random_range(0..count)), namespace }
    }

    fn record(&self, key: &Key, began_us: u64, ended_us: Option<u64>, action: Action) {
        let client = format!("client-{}", self.number);
        self.site.history.record(Operation { key: key.name.clone(), client, began_us, ended_us, action });
    }

    /// Whether there was an answer.
    async fn read(&self, http: &HostClient, url: &str, key: &Key) -> bool {
        let url = format!("{url}/ctrl/key?name={}&namespace={}", key.name, key.namespace);
        let began_us = boot_us();
        let sent = timeout(ANSWER_WITHIN, http.try_send(Method::GET, &url, None));
        let Ok(Ok(answer)) = sent.await else { return false };
        let ended_us = Some(boot_us());
        let action = match answer.status.as_u16() {
            200 => {
                let info: KeyInfo = answer.read();
                let holder = Some(Holder { backend: info.backend, token: info.token });
                Action::Read { holder, is_expired: info.expires_in_ms <= 0 }
            }
            404 => Action::Read { holder: None, is_expired: false },
            _ => return false,
        };
        self.record(key, began_us, ended_us, action);
        true
    }

    fn spawn_config(&self, key: &Key, offered: &str, random: &mut StdRng) -> Value {
        let mut config = match key.is_real() {
            true => {
                let mut env = self.site.backend_env(&key.name, random.random_range(LIVES_MS));
                if random.random_bool(0.3) {
                    env["IGNORE_TERM"] = json!("1");
                }
                let in_container = self.site.engine.is_some() && random.random_bool(CONTAINER_SHARE);
                if in_container { self.site.container(env) } else { self.site.process(env) }
            }
            false => json!({"cluster": CLUSTER, "pool": SIM_POOL, "executable": {"command": ["true"]}}),
        };
        config["id"] = json!(offered);
        config
    }

    /// Whether there was an answer.
    async fn connect(
        &self,
        http: &HostClient,
        url: &str,
        key: &Key,
        offered: String,
        random: &mut StdRng,
    ) -> bool {
        let wait_ms = WAITS_MS[random.random_range(0..WAITS_MS.len())];
        let body = json!({
            "key": {"name": key.name, "namespace": key.namespace},
            "spawn_config": self.spawn_config(key, &offered, random),
            "wait_ms": wait_ms,
        });
        let is_batch = random.random_bool(BATCH_SHARE);
        let (url, body) = match is_batch {
            true => (format!("{url}/ctrl/batch"), json!({"calls": [{"connect": body}]})),
            false => (format!("{url}/ctrl/connect"), body),
        };
        let began_us = boot_us();
        let sent = timeout(ANSWER_WITHIN, http.try_send(Method::POST, &url, Some(body)));
        let result_of = |answer: Answer| match answer.status.as_u16() {
            200 if is_batch => {
                let mut result = answer.read::<Value>()["results"][0].take();
                (result["status"].as_u64().expect("the status of a call"), result["body"].take())
            }
            200 => (200, answer.read()),
            status => (status.into(), Value::Null),
        };
        let (ended_us, holder) = match sent.await.map(|sent| sent.map(result_of)) {
            Ok(Ok((200, body))) => {
                let held: ConnectResponse = serde_json::from_value(body).expect("the response to a connect");
                (Some(boot_us()), Some(Holder { backend: held.backend_id, token: held.fencing_token }))
            }
            // 500 and 504 say that the outcome is unknown; every other refusal, that nothing was done.
            Ok(Ok((status, _))) if !matches!(status, 500 | 504) => (Some(boot_us()), None),
            Ok(Err(NoAnswer::NotSent(_))) => return false,
            _ => (None, None),
        };
        let is_answered = ended_us.is_some();
        self.record(key, began_us, ended_us, Action::Connect { offered, holder });
        is_answered
    }
}
