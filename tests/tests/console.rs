//! The console of the controllers, in a real browser.

use futures::{SinkExt, StreamExt};
use holdfast_tests::harness::{Cluster, LONG, command, target_tmp, wait_until};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Stdio};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

/// A page in Chromium, controlled by its DevTools protocol.
pub(crate) struct Page {
    browser: Child,
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    /// Number of the last request.
    request: u64,
    /// What the page has thrown or reported, and what its content security policy has refused.
    complaints: Vec<Value>,
    _profile: TempDir,
}

impl Drop for Page {
    fn drop(&mut self) {
        // Its renderers too. Both fail only if it has ended.
        let _ = killpg(Pid::from_raw(self.browser.id().cast_signed()), Signal::SIGKILL);
        let _ = self.browser.wait();
    }
}

fn is_complaint(message: &Value) -> bool {
    match message["method"].as_str() {
        Some("Runtime.exceptionThrown") => true,
        Some("Runtime.consoleAPICalled") => message["params"]["type"] == "error",
        // A request to a controller that does not answer is reported under `network`.
        Some("Log.entryAdded") => {
            let entry = &message["params"]["entry"];
            entry["level"] == "error" && entry["source"] != "network"
        }
        _ => false,
    }
}

impl Page {
    /// `None` without Chromium, which `make prerequisites-test` installs where Debian's packages are.
    pub(crate) async fn open(cluster: &Cluster, url: &str) -> Option<Self> {
        let profile = tempfile::Builder::new().prefix("chromium-").tempdir_in(target_tmp()).unwrap();
        let browser = command(Path::new("chromium"), None)
            .args(["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
            .args(["--remote-debugging-port=0", "--no-first-run", "--disable-background-networking"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .args(["--host-resolver-rules=MAP *.example 127.0.0.1", "--no-proxy-server"])
            .arg("about:blank")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn();
        let browser = match browser {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
            browser => browser.unwrap(),
        };
        let address = wait_until("Chromium has a page", LONG, async || {
            let port = std::fs::read_to_string(profile.path().join("DevToolsActivePort"));
            let port = port.map_err(|error| error.to_string())?;
            let list = format!("http://127.0.0.1:{}/json/list", port.lines().next().unwrap_or_default());
            let answer = cluster.http.raw.get(list).send().await.map_err(|error| error.to_string())?;
            let targets: Value = answer.json().await.map_err(|error| error.to_string())?;
            let page = targets.as_array().and_then(|all| all.iter().find(|target| target["type"] == "page"));
            let address = page.and_then(|page| page["webSocketDebuggerUrl"].as_str());
            address.map(str::to_owned).ok_or_else(|| targets.to_string())
        })
        .await;
        let (socket, _) = connect_async(address).await.unwrap();
        let mut page = Self { browser, socket, request: 0, complaints: Vec::new(), _profile: profile };
        page.ask("Runtime.enable", json!({})).await;
        page.ask("Log.enable", json!({})).await;
        page.ask("Page.navigate", json!({"url": url})).await;
        Some(page)
    }

    pub(crate) async fn ask(&mut self, method: &str, params: Value) -> Value {
        self.request += 1;
        let request = json!({"id": self.request, "method": method, "params": params});
        self.socket.send(Message::text(request.to_string())).await.unwrap();
        loop {
            let message = self.socket.next().await.unwrap().unwrap();
            let mut message: Value = serde_json::from_str(message.to_text().unwrap()).unwrap();
            if message["id"] == self.request {
                return message["result"].take();
            }
            if is_complaint(&message) {
                self.complaints.push(message);
            }
        }
    }

    /// Runs a script in the page. Its value, or null if there is none.
    async fn run(&mut self, script: &str) -> Value {
        let params = json!({"expression": script, "returnByValue": true});
        self.ask("Runtime.evaluate", params).await["result"]["value"].take()
    }

    pub(crate) async fn wait_text(&mut self, text: &str) {
        wait_until(&format!("the page shows {text:?}"), LONG, async || {
            let shown = self.run("document.body.innerText").await;
            if shown.as_str().is_some_and(|shown| shown.contains(text)) { Ok(()) } else { Err(shown) }
        })
        .await;
    }

    /// Clicks on the last button of that name: the one of the topmost dialog.
    async fn click(&mut self, name: &str) {
        let last = format!(
            "[...document.querySelectorAll('button')].findLast((one) => one.textContent === '{name}')"
        );
        let script = format!("{last}?.dispatchEvent(new MouseEvent('click', {{cancelable: true}}))");
        wait_until(&format!("the page has a button {name:?}"), LONG, async || {
            if self.run(&script).await == true { Ok(()) } else { Err("it has none") }
        })
        .await;
    }
}

#[tokio::test]
async fn the_console_of_a_follower_survives_a_change_of_leader() {
    let mut cluster = Cluster::builder().start().await;
    let held = cluster.connect_ready("room").await;
    let old = cluster.leader().await;
    let url = cluster.url((old + 1) % 3);
    let Some(mut page) = Page::open(&cluster, &url).await else {
        eprintln!("NOT TESTED: the console, because there is no Chromium");
        return;
    };
    page.wait_text("Healthy").await;

    cluster.controllers[old].kill9();
    let new = cluster.leader_other_than(old).await;
    page.wait_text(&format!("Member {} has led for", cluster.id(new))).await;
    page.wait_text(&format!("Member {} does not answer the leader", cluster.id(old))).await;

    page.run("location.hash = '#/keys'").await;
    page.wait_text(&held.backend_id).await;
    page.run(&format!("location.hash = '#/backends/{}'", held.backend_id)).await;
    page.wait_text("It has been ready for").await;
    page.click("End…").await;
    page.click("End backend").await;
    cluster.wait_free("room").await;
    page.wait_text("a client or an operator asked for it").await;
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}
