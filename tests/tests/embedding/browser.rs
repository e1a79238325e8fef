//! One small driver for two browsers: Chromium by its DevTools protocol, and Firefox by WebDriver BiDi. Both keep a third party's
//! cookies from frames, and resolve only names of this machine.

use crate::support::ProcessGroup;
use futures::{SinkExt, StreamExt};
use holdfast_tests::harness::{LONG, chromium, command, skip, target_tmp, wait_slowly};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

/// The text of a document. One that [`Browser::leave`] has left has none, so it is not mistaken for the next.
const TEXT: &str = "window.isLeft ? '' : document.body.innerText";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Brand {
    Chromium,
    Firefox,
}

impl Brand {
    /// Also writes the browser's settings into its profile.
    fn prepare(self, profile: &Path) -> Command {
        let mut browser =
            if self == Self::Chromium { chromium() } else { command(Path::new("firefox-esr"), None) };
        if self == Self::Chromium {
            // This is the setting "Block third-party cookies".
            let preferences = json!({"profile": {"cookie_controls_mode": 1}});
            fs::create_dir(profile.join("Default")).unwrap();
            fs::write(profile.join("Default/Preferences"), preferences.to_string()).unwrap();
            let names = "MAP *.example 127.0.0.1,MAP *localhost 127.0.0.1,MAP * ~NOTFOUND,EXCLUDE 127.0.0.1";
            browser
                .args(["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
                .args(["--no-first-run", "--disable-background-networking", "--disable-component-update"])
                .args([
                    "--no-proxy-server",
                    "--password-store=basic",
                    "--disable-background-timer-throttling",
                ])
                .arg(format!("--host-resolver-rules={names}"))
                .arg(format!("--user-data-dir={}", profile.display()));
        } else {
            fs::write(profile.join("user.js"), include_str!("firefox.js")).unwrap();
            browser.args(["--headless", "--no-remote", "--profile"]).arg(profile).env("HOME", profile);
        }
        browser.args(["--remote-debugging-port=0", "about:blank"]);
        browser.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        browser
    }

    /// The URL of the browser's WebSocket, once it listens.
    fn address(self, profile: &Path) -> Option<String> {
        let read = |name: &str| fs::read_to_string(profile.join(name)).ok();
        if self == Self::Chromium {
            let file = read("DevToolsActivePort")?;
            let (port, path) = file.trim().split_once('\n')?;
            Some(format!("ws://127.0.0.1:{port}{path}"))
        } else {
            let server: Value = serde_json::from_str(&read("WebDriverBiDiServer.json")?).ok()?;
            Some(format!("ws://127.0.0.1:{}/session", server["ws_port"]))
        }
    }
}

/// A tab, or a frame in one.
#[derive(Debug)]
pub struct Tab {
    id: Value,
    /// Only Chromium has one.
    session: Option<Value>,
}

pub struct Browser {
    brand: Brand,
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    /// Number of the last request.
    request: u64,
    step: &'static str,
    /// What the pages have logged or thrown during this step.
    console: Vec<String>,
    _processes: ProcessGroup,
    _profile: TempDir,
}

impl Drop for Browser {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "── {:?} failed at {:?}. Its console:\n{}",
                self.brand,
                self.step,
                self.console.join("\n")
            );
        }
    }
}

impl Browser {
    /// `None` if it is not installed, which `make prerequisites-test` does where Debian's packages are.
    pub async fn start(brand: Brand) -> Option<Self> {
        let profile = tempfile::Builder::new().prefix("browser-").tempdir_in(target_tmp()).unwrap();
        let processes = match brand.prepare(profile.path()).spawn() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                skip(format!("{brand:?} is not installed"));
                return None;
            }
            child => ProcessGroup(child.unwrap()),
        };
        let (socket, _) = wait_slowly("the browser listens", LONG, async || {
            let address = brand.address(profile.path()).ok_or_else(|| "it has no port".to_owned())?;
            connect_async(address).await.map_err(|error| error.to_string())
        })
        .await;
        let (step, console) = ("its start", Vec::new());
        let mut browser =
            Self { brand, socket, request: 0, step, console, _processes: processes, _profile: profile };
        if brand == Brand::Firefox {
            browser.ask(None, "session.new", json!({"capabilities": {}})).await.unwrap();
            browser.ask(None, "session.subscribe", json!({"events": ["log.entryAdded"]})).await.unwrap();
        }
        Some(browser)
    }

    /// Names what follows, for the report of a failure.
    pub fn step(&mut self, name: &'static str) {
        self.step = name;
        self.console.clear();
    }

    async fn ask(&mut self, session: Option<&Value>, method: &str, params: Value) -> Result<Value, String> {
        self.request += 1;
        let mut request = json!({"id": self.request, "method": method, "params": params});
        if let Some(session) = session {
            request["sessionId"] = session.clone();
        }
        self.socket.send(Message::text(request.to_string())).await.unwrap();
        loop {
            let next = tokio::time::timeout(LONG, self.socket.next()).await;
            let next = next.unwrap_or_else(|_| panic!("no response to {request}"));
            let Message::Text(text) = next.unwrap().unwrap() else { continue };
            let mut message: Value = serde_json::from_str(&text).unwrap();
            if message["id"] == self.request {
                let has_failed =
                    !message["error"].is_null() || !message["result"]["exceptionDetails"].is_null();
                return if has_failed { Err(message.to_string()) } else { Ok(message["result"].take()) };
            }
            let params = &message["params"];
            let logged = match message["method"].as_str() {
                Some("log.entryAdded") => &params["text"],
                Some("Log.entryAdded") => &params["entry"],
                Some("Runtime.consoleAPICalled") => &params["args"],
                Some("Runtime.exceptionThrown") => &params["exceptionDetails"],
                _ => continue,
            };
            self.console.push(logged.to_string());
        }
    }

    /// In Chromium, starts a session with a tab or a frame.
    async fn attach(&mut self, id: Value) -> Result<Tab, String> {
        let params = json!({"targetId": id, "flatten": true});
        let session = self.ask(None, "Target.attachToTarget", params).await?["sessionId"].take();
        Ok(Tab { id, session: Some(session) })
    }

    /// Opens a tab, and waits until it shows a text.
    pub async fn open(&mut self, url: &str, text: &str) -> Tab {
        let tab = if self.brand == Brand::Chromium {
            let mut created =
                self.ask(None, "Target.createTarget", json!({"url": "about:blank"})).await.unwrap();
            let tab = self.attach(created["targetId"].take()).await.unwrap();
            for method in ["Log.enable", "Runtime.enable"] {
                self.ask(tab.session.as_ref(), method, json!({})).await.unwrap();
            }
            tab
        } else {
            let mut created = self.ask(None, "browsingContext.create", json!({"type": "tab"})).await.unwrap();
            Tab { id: created["context"].take(), session: None }
        };
        self.follow(&tab, url, text).await;
        tab
    }

    pub async fn close(&mut self, tab: Tab) {
        let (method, params) = match self.brand {
            Brand::Chromium => ("Target.closeTarget", json!({"targetId": tab.id})),
            Brand::Firefox => ("browsingContext.close", json!({"context": tab.id})),
        };
        self.ask(None, method, params).await.unwrap();
    }

    /// The only frame of a tab, which must be of another site.
    async fn frame(&mut self, tab: &Tab) -> Result<Tab, String> {
        if self.brand == Brand::Chromium {
            let targets = self.ask(None, "Target.getTargets", json!({})).await?;
            let mut all = targets["targetInfos"].as_array().unwrap().iter();
            let frame = all.find(|target| target["type"] == "iframe" && target["parentId"] == tab.id);
            let id = frame.ok_or_else(|| format!("no frame in {targets}"))?["targetId"].clone();
            self.attach(id).await
        } else {
            let tree = self.ask(None, "browsingContext.getTree", json!({"root": tab.id})).await?;
            Ok(Tab { id: tree["contexts"][0]["children"][0]["context"].clone(), session: None })
        }
    }

    async fn try_run(&mut self, tab: &Tab, expression: &str) -> Result<String, String> {
        let expression = format!("(async () => String(await ({expression})))()");
        let mut params = json!({"expression": expression, "awaitPromise": true});
        let method = if self.brand == Brand::Chromium {
            "Runtime.evaluate"
        } else {
            params["target"] = json!({"context": tab.id});
            "script.evaluate"
        };
        let outcome = self.ask(tab.session.as_ref(), method, params).await?;
        outcome["result"]["value"].as_str().map(str::to_owned).ok_or_else(|| outcome.to_string())
    }

    /// The value of an expression, awaited and converted to a string.
    pub async fn run(&mut self, tab: &Tab, expression: &str) -> String {
        self.try_run(tab, expression).await.unwrap_or_else(|error| panic!("{expression}: {error}"))
    }

    /// As [`Self::run`], in the tab's frame.
    pub async fn run_in_frame(&mut self, tab: &Tab, expression: &str) -> String {
        let frame = self.frame(tab).await.unwrap();
        self.run(&frame, expression).await
    }

    /// Waits until the value of an expression contains a text.
    pub async fn wait(&mut self, tab: &Tab, expression: &str, text: &str) {
        wait_slowly(&format!("{expression} has {text:?}"), LONG, async || {
            let value = self.try_run(tab, expression).await?;
            if value.contains(text) { Ok(()) } else { Err(value) }
        })
        .await;
    }

    pub async fn wait_text(&mut self, tab: &Tab, text: &str) {
        self.wait(tab, TEXT, text).await;
    }

    pub async fn wait_frame_text(&mut self, tab: &Tab, text: &str) {
        wait_slowly(&format!("the frame shows {text:?}"), LONG, async || {
            let frame = self.frame(tab).await?;
            // Chromium does not respond for a frame that is replaced meanwhile.
            let shown = tokio::time::timeout(LONG / 12, self.try_run(&frame, TEXT)).await;
            let shown = shown.map_err(|error| error.to_string())??;
            if shown.contains(text) { Ok(()) } else { Err(shown) }
        })
        .await;
    }

    /// Evaluates an expression that navigates, and waits until the next document shows a text.
    pub async fn leave(&mut self, tab: &Tab, expression: &str, text: &str) {
        // The document may be gone before the browser has responded.
        if let Err(error) =
            self.try_run(tab, &format!("window.isLeft = true, setTimeout(() => {expression})")).await
        {
            self.console.push(error);
        }
        self.wait_text(tab, text).await;
    }

    /// Follows a link from the tab's document.
    pub async fn follow(&mut self, tab: &Tab, url: &str, text: &str) {
        self.leave(tab, &format!("location.assign({url:?})"), text).await;
    }
}
