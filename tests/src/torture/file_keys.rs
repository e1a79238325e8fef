//! Keys with files, the clients that write to them through the proxies, and the operator who ends their
//! waits.

use super::faults::Made;
use super::file_sockets::SocketClient;
use super::schedule::Fault;
use super::site::{PROXIES, TortureHosts, poll_until};
use crate::checker::ledger::Contents;
use crate::harness::{KEY_DOMAIN, KeyUrl, Responder};
use crate::hosts::LOCAL_PROXY;
use futures::future::{join, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use holdfast_api::files::{FilesInfo, FilesState};
use reqwest::Method;
use serde_json::json;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The keys whose machines are destroyed on purpose. They have `on_loss: resume`.
pub(super) const RESUMING: [&str; 5] = [BUSY[0], BUSY[1], BUSY[2], ALWAYS[0], ALWAYS[1]];
/// The keys whose files change all the time.
const BUSY: [&str; 3] = [KEPT, "files-url-0", "files-url-1"];
/// The keys with `save: always`, which are written through WebSockets. All others have `save: response`.
const ALWAYS: [&str; 2] = ["files-always-0", "files-always-1"];
/// The keys that have [`BALLAST_FILES`] beside their ledger.
const WATCHED: [&str; 3] = [BUSY[2], ALWAYS[1], QUIET];
/// Enough that a drone watches the directory, and does not scan it.
const BALLAST_FILES: usize = 250;
const KEPT: &str = "files-kept";
/// The key with `on_loss: wait`. Only writes change its files, so its drone must notice each single change.
const WAITING: &str = "files-wait";
/// As [`WAITING`], but with `on_loss: resume`.
const QUIET: &str = "files-quiet";
/// The keys whose backends replace a file at each write, which a power cut tears.
pub(super) const TEARING: [&str; 2] = [QUIET, WAITING];
/// How long the backends live, in milliseconds. A kept key that ended within 10 s would back off.
const LIVES_MS: [u64; 7] = [15_000, 7_000, 25_000, 12_000, 30_000, 40_000, 20_000];
/// Longest pause between two writes of a client, in milliseconds.
const PAUSE_MS_MAX: u64 = 600;
/// Long enough for a response that waits while its key moves.
const RESPONSE_WITHIN: Duration = Duration::from_secs(12);
/// The share of writes that are acknowledged by an event in a streamed response.
const STREAMED_SHARE: f64 = 0.25;
/// Least pause between two exports of a save.
const SAMPLE_PAUSE: Duration = Duration::from_millis(500);
/// Pause between two commands in the backend of [`KEPT`].
const COMMAND_PAUSE: Duration = Duration::from_secs(1);
/// How often the operator checks whether [`WAITING`] waits.
const OPERATOR_POLL: Duration = Duration::from_secs(2);

/// The keys of a run. Each has a template of its own name.
pub(super) struct FileKeys<'a> {
    site: &'a TortureHosts,
    urls: Vec<KeyUrl>,
    /// The number of starts before [`Self::destroy_all_copies`].
    starts_during_faults: Option<usize>,
    /// The number of messages that WebSocket clients have got.
    messages: AtomicUsize,
    /// The number of commands whose write was acknowledged.
    commands: AtomicUsize,
}

impl TortureHosts {
    pub(super) async fn files_of(&self, key: &str) -> Result<FilesInfo, String> {
        self.command(Method::GET, &format!("/ctrl/key/files?name={key}"), None).await?.success()
    }
}

impl<'a> FileKeys<'a> {
    pub(super) fn new(site: &'a TortureHosts) -> Self {
        Self {
            site,
            urls: Vec::new(),
            starts_during_faults: None,
            messages: AtomicUsize::new(0),
            commands: AtomicUsize::new(0),
        }
    }

    /// Stores the templates, gets the URLs, and waits until each key has acknowledged a write. The proxies must be running.
    pub(super) async fn start(&mut self) -> Result<(), String> {
        let site = self.site;
        for (key, lives_ms) in RESUMING.into_iter().chain(TEARING).zip(LIVES_MS) {
            let mut env = site.backend_env("", lives_ms);
            env["LEDGER"] = json!(site.durability.starts_file);
            // A process that outlives SIGTERM would delay the last save by the whole grace period.
            env["SITTERS"] = json!("0");
            let tears = TEARING.contains(&key);
            if tears {
                env["LEDGER_REPLACES"] = json!("1");
            }
            if BUSY.contains(&key) {
                env["LEDGER_ROUND_MS"] = json!("1");
            }
            if WATCHED.contains(&key) {
                env["BALLAST_FILES"] = json!(BALLAST_FILES.to_string());
            }
            let save = if ALWAYS.contains(&key) { "always" } else { "response" };
            let (mut template, on_loss) = (site.process(env), if key == WAITING { "wait" } else { "resume" });
            let every_seconds = if tears { 1 } else { 3 };
            template["files"] = json!({"save": save, "every_seconds": every_seconds, "on_loss": on_loss});
            template["key_domain"] = json!(KEY_DOMAIN);
            site.command(Method::PUT, &format!("/ctrl/templates/{key}"), Some(template)).await?;
            if key == KEPT {
                site.command(Method::POST, "/ctrl/key/keep", Some(json!({"name": key, "template": key})))
                    .await?;
            }
            let body = KeyUrl::connect_body(key, key);
            self.urls.push(KeyUrl::of(&site.command(Method::POST, "/ctrl/connect", Some(body)).await?));
        }
        for url in &self.urls {
            let write = async || self.send(url, 0, Method::POST).await;
            poll_until(&format!("{} acknowledges a write", url.key), write).await?;
        }
        Ok(())
    }

    /// A POST is a write. Returns the token of the backend that has responded.
    async fn send(&self, url: &KeyUrl, proxy: usize, method: Method) -> Result<u64, String> {
        let client = self.site.clients[proxy].client();
        let sent = timeout(RESPONSE_WITHIN, async {
            if method == Method::POST && rand::random_bool(STREAMED_SHARE) {
                client.open_events(url, LOCAL_PROXY, "/events").await
            } else {
                client.open(url, LOCAL_PROXY, method, "/ledger").await
            }
        });
        let response = sent.await.map_err(|late| late.to_string())??;
        let token = Responder::of(Ok(response.clone()))?.token;
        if let Some(number) = response.json()["write"].as_u64() {
            self.site.durability.acknowledge(&url.key, token, number);
        }
        if ALWAYS.contains(&url.key.as_str()) {
            self.site.observe(&url.key, &response.json());
        }
        Ok(token)
    }

    /// Writes to each key through each proxy until the run stops. Any write may fail. The keys in [`ALWAYS`]
    /// get reads in place of the POSTs.
    pub(super) async fn write(&self, stop: &AtomicBool) {
        let pairs = self.urls.iter().flat_map(|url| (0..PROXIES).map(move |proxy| (url, proxy)));
        let socket_pairs = pairs.clone().filter(|(url, _)| ALWAYS.contains(&url.key.as_str()));
        let sockets = join_all(socket_pairs.map(|(url, proxy)| {
            SocketClient { site: self.site, url, proxy, messages: &self.messages, stop }.run()
        }));
        let writers = join_all(pairs.map(|(url, proxy)| async move {
            let method = if ALWAYS.contains(&url.key.as_str()) { Method::GET } else { Method::POST };
            // A client that waited for each response would not start the key again while one is held.
            let mut pending = FuturesUnordered::new();
            while !stop.load(Ordering::Relaxed) {
                let is_quiet =
                    TEARING.contains(&url.key.as_str()) && Instant::now() < *self.site.quiet_until.lock();
                if !is_quiet {
                    pending.push(self.send(url, proxy, method.clone()));
                }
                let next_at = Instant::now() + Duration::from_millis(rand::random_range(0..PAUSE_MS_MAX));
                while let Ok(Some(_)) = timeout_at(next_at, pending.next()).await {}
                sleep_until(next_at).await;
            }
            while pending.next().await.is_some() {}
        }));
        tokio::select! {
            _ = join(writers, sockets) => {}
            () = self.sample_saves() => {}
            () = self.run_commands() => {}
            () = self.end_waits() => {}
        }
    }

    /// Any command may fail. It never returns.
    async fn run_commands(&self) {
        for turn in 0..usize::MAX {
            if self.site.write_by_command(KEPT, turn).await.is_ok() {
                self.commands.fetch_add(1, Ordering::Relaxed);
            }
            sleep(COMMAND_PAUSE).await;
        }
    }

    /// Exports the newest saves of the keys in turn, and has them checked. It never returns.
    async fn sample_saves(&self) {
        for key in BUSY.into_iter().cycle() {
            let (began, dir) = (Instant::now(), tempfile::tempdir().expect("a directory"));
            match self.site.export(key, dir.path()).await {
                Ok(()) => {
                    self.site.durability.sample(key, Contents::of(dir.path()).expect("an unpacked save"))
                }
                Err(error) => println!("cannot export {key}: {error}"),
            }
            // An export lists the key's saves, which takes longer as the run goes on.
            sleep(SAMPLE_PAUSE.max(began.elapsed() * 3)).await;
        }
    }

    /// Restores the last save whenever [`WAITING`] has lost its home, which gives up no acknowledged write. It never returns.
    async fn end_waits(&self) {
        for turn in 0..usize::MAX {
            sleep(OPERATOR_POLL).await;
            if self.site.files_of(WAITING).await.is_ok_and(|files| files.state == FilesState::Lost) {
                let body = Some(json!({"name": WAITING}));
                let _ = self.site.command_once(turn, Method::POST, "/ctrl/key/files/restore", body).await;
            }
        }
    }

    /// After the last write, destroys every machine with a copy, and waits until each key has started from the store.
    /// Then it checks the controllers' copies, if they have any.
    pub(super) async fn destroy_all_copies(&mut self) -> Result<(), String> {
        let site = self.site;
        site.mend_all().await;
        let drones = site.store_drones().iter();
        join_all(drones.map(|node| site.destroy_machine(node, Duration::ZERO))).await;
        let earlier = site.durability.starts();
        self.starts_during_faults = Some(earlier.len());
        let restarts = join_all(self.urls.iter().map(async |url| {
            let last = earlier.iter().filter(|start| start.key == url.key).map(|start| start.token).max();
            poll_until(&format!("{} starts from the store", url.key), async || {
                let token = self.send(url, 0, Method::GET).await?;
                if Some(token) > last { Ok(()) } else { Err(format!("token {token} responds")) }
            })
            .await
        }));
        tokio::select! {
            restarted = restarts => restarted.into_iter().collect::<Result<(), String>>()?,
            () = self.end_waits() => {}
        }
        if site.s3.is_some() {
            return Ok(());
        }
        site.check_complete(&site.members(), &site.durability.writes()).await
    }

    /// Adds what is wrong to `problems`, and returns a line for the report.
    pub(super) fn judge(&self, made: &[Made], writes_min: usize, problems: &mut Vec<String>) -> String {
        let check = &self.site.durability;
        problems.extend(check.problems());
        let (starts, writes) = (check.starts(), check.acknowledged());
        let (during, after) = starts.split_at(self.starts_during_faults.unwrap_or(starts.len()));
        let [losses, final_losses] =
            [during, after].map(|starts| starts.iter().filter(|it| it.follows_loss).count());
        let is_destructive = |made: &&Made| matches!(made.fault, Fault::DestroyedMachine | Fault::LateCommit);
        let destructive = made.iter().filter(is_destructive).count();
        let messages = self.messages.load(Ordering::Relaxed);
        let commands = self.commands.load(Ordering::Relaxed);
        // Two faults may hit a key before it has started again, and a backend may end just before its machine does.
        let bars = [
            ("acknowledged writes to files", writes, writes_min),
            ("messages on WebSockets", messages, writes_min / 4),
            ("acknowledged writes of commands", commands, 1),
            ("exported saves", check.sampled(), 1),
            ("starts after the loss of a home", losses, destructive.div_ceil(2)),
            (
                "starts after the loss of all homes",
                final_losses,
                usize::from(self.starts_during_faults.is_some()),
            ),
        ];
        let too_few = bars.into_iter().filter(|(_, seen, least)| seen < least);
        problems.extend(
            too_few.map(|(what, seen, least)| format!("too few to count: {what}: {seen} of {least}")),
        );
        format!(
            "{writes} acknowledged writes to {} keys with files and {messages} messages on WebSockets, checked at {} starts; {} saves exported; \
             {commands} of the writes were by commands; \
             {losses} starts followed the loss of a home during the faults, of which {destructive} aimed at one, and {final_losses} at the end",
            self.urls.len(),
            starts.len(),
            check.sampled(),
        )
    }
}
