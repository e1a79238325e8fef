//! A browser, used as a person with a keyboard uses it.

use super::PHONE_WIDTH;
use crate::support::ProcessGroup;
use futures::{SinkExt, StreamExt};
use holdfast_tests::harness::{Cluster, LONG, chromium, skip, target_tmp, wait_until};
use serde_json::{Value, json};
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

/// A page in Chromium, controlled by its DevTools protocol.
pub struct Page {
    _browser: ProcessGroup,
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    /// Number of the last request.
    request: u64,
    /// What the page has thrown or reported, and what its content security policy has refused.
    pub complaints: Vec<Value>,
    _profile: TempDir,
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
    pub async fn open(cluster: &Cluster, url: &str) -> Option<Self> {
        let profile = tempfile::Builder::new().prefix("chromium-").tempdir_in(target_tmp()).unwrap();
        let browser = chromium()
            .args(["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
            .args(["--remote-debugging-port=0", "--no-first-run", "--disable-background-networking"])
            .args(["--no-proxy-server", "--password-store=basic", "--disable-component-update"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .args(["--host-resolver-rules=MAP *.example 127.0.0.1", "--no-proxy-server"])
            .arg("about:blank")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn();
        let browser = match browser {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                skip("Chromium is not installed");
                return None;
            }
            browser => ProcessGroup(browser.unwrap()),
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
        let mut page =
            Self { _browser: browser, socket, request: 0, complaints: Vec::new(), _profile: profile };
        page.ask("Runtime.enable", json!({})).await;
        page.ask("Log.enable", json!({})).await;
        // Otherwise the page may count as hidden, and then it asks nothing.
        page.ask("Emulation.setFocusEmulationEnabled", json!({"enabled": true})).await;
        page.ask("Page.navigate", json!({"url": url})).await;
        Some(page)
    }

    pub async fn ask(&mut self, method: &str, params: Value) -> Value {
        self.request += 1;
        let request = json!({"id": self.request, "method": method, "params": params});
        self.socket.send(Message::text(request.to_string())).await.unwrap();
        loop {
            let message =
                tokio::time::timeout(LONG, self.socket.next()).await.expect(method).unwrap().unwrap();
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
    pub async fn run(&mut self, script: &str) -> Value {
        let params = json!({"expression": script, "returnByValue": true, "awaitPromise": true});
        self.ask("Runtime.evaluate", params).await["result"]["value"].take()
    }

    /// Waits until a script gives `true`.
    pub async fn wait(&mut self, script: &str) {
        wait_until(script, LONG, async || {
            if self.run(script).await == true {
                Ok(())
            } else {
                Err(self.run("document.body.innerText").await)
            }
        })
        .await;
    }

    pub async fn wait_text(&mut self, text: &str) {
        self.wait(&format!("document.body.innerText.includes({})", json!(text))).await;
    }

    /// Opens a view, and waits until it shows a text.
    pub async fn visit(&mut self, view: &str, text: &str) {
        self.run(&format!("location.hash = '#/{view}'")).await;
        self.wait(&format!(
            "document.querySelector('[aria-current]').dataset.view === '{view}'.split('/')[0]"
        ))
        .await;
        self.wait_text(text).await;
    }

    pub async fn press(&mut self, key: &str) {
        let (code, text) = match key {
            "Tab" => (9, ""),
            "Enter" => (13, "\r"),
            "Escape" => (27, ""),
            _ => (0, key),
        };
        for (kind, text) in [("keyDown", text), ("keyUp", "")] {
            let event = json!({"type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text});
            self.ask("Input.dispatchKeyEvent", event).await;
        }
    }

    /// Types into the field that has the focus.
    pub async fn write(&mut self, text: &str) {
        self.ask("Input.insertText", json!({"text": text})).await;
    }

    pub async fn emulate_phone(&mut self) {
        let phone = json!({"width": PHONE_WIDTH, "height": 740, "deviceScaleFactor": 1, "mobile": true});
        self.ask("Emulation.setDeviceMetricsOverride", phone).await;
    }

    /// Presses Tab until the button or link of that name has the focus, and then Enter.
    pub async fn choose(&mut self, name: &str) {
        self.wait_text(name).await;
        wait_until(&format!("Tab leads to {name:?}"), LONG, async || {
            let focused = self.run("document.activeElement.closest('a, button')?.textContent").await;
            if focused == name {
                return Ok(());
            }
            self.press("Tab").await;
            Err(focused)
        })
        .await;
        self.press("Enter").await;
    }

    /// Everything that can be operated has a name in the tree that screen readers get.
    pub async fn assert_controls_are_named(&mut self) {
        const ROLES: [&str; 6] = ["button", "link", "textbox", "searchbox", "spinbutton", "dialog"];
        let tree = self.ask("Accessibility.getFullAXTree", json!({})).await;
        let nodes = tree["nodes"].as_array().unwrap().iter().filter(|node| node["ignored"] == false);
        let controls: Vec<&Value> =
            nodes.filter(|node| ROLES.iter().any(|role| node["role"]["value"] == *role)).collect();
        assert!(!controls.is_empty());
        for control in controls {
            assert!(control["name"]["value"].as_str().is_some_and(|name| !name.is_empty()), "{control}");
        }
    }
}
