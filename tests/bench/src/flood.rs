//! The floods of `bench overload`. Each uses only what the role `connect` may use.

use crate::holdfast::connect_body;
use crate::holdfast::http::HttpClient;
use crate::problem::{During, Result};
use serde::Serialize;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::LocalSet;

/// Size of an executable that is nearly the largest, in bytes.
const LARGE_BYTES: usize = 260_000;
/// How long a client that hangs up leaves to the controller to read its request.
const HANG_UP_AFTER: Duration = Duration::from_millis(20);

/// What the clients of a flood ask for, each again as soon as it has its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Flood {
    /// Connects to free keys
    Connects,
    /// The same with the largest executable, which is one string
    Large,
    /// The same with a list of empty strings, which takes much longer to parse
    LargeList,
    /// Connects to free keys, closing the connection after each request
    HangUp,
    /// The same with the largest executable
    LargeHangUp,
    /// Connects to held keys
    Held,
    /// Acquisitions of keys without a drone
    Locks,
    /// Renewals of such keys with a wrong token
    LockRenewals,
    /// Releases of free keys, and terminations of unknown backends
    Ends,
    /// Listings of 1,000 keys
    Listings,
}

/// The number of requests for each HTTP status. 0 stands for no response.
pub type Statuses = BTreeMap<u16, u64>;

impl Flood {
    /// Returns the words of each executable's command.
    fn padding(self) -> String {
        let arguments = match self {
            // Linux allows no argument above 128 KiB.
            Self::Large | Self::LargeHangUp => format!(r#","{}""#, "x".repeat(LARGE_BYTES / 4)).repeat(4),
            Self::LargeList => r#","""#.repeat(LARGE_BYTES / 3),
            _ => String::new(),
        };
        format!(r#""true"{arguments}"#)
    }

    /// Returns method, path and body of a request.
    fn request(self, cluster: &str, padding: &str, number: u64) -> (&'static str, &'static str, String) {
        let name = format!("{self:?}-{number}");
        let wrong_token = || format!(r#"{{"name":"{name}","token":1}}"#);
        match self {
            Self::Held => {
                ("POST", "/ctrl/connect", format!(r#"{{"key":{{"name":"fill-{}"}}}}"#, number % 1_000))
            }
            Self::Locks => ("POST", "/ctrl/key/acquire", format!(r#"{{"name":"{name}","holder":"flood"}}"#)),
            Self::LockRenewals => ("POST", "/ctrl/key/renew", wrong_token()),
            Self::Ends if number.is_multiple_of(2) => ("POST", "/ctrl/key/release", wrong_token()),
            Self::Ends => ("POST", "/ctrl/b/ba-unknown/hard-terminate", String::new()),
            Self::Listings => ("GET", "/ctrl/keys?limit=1000", String::new()),
            _ => ("POST", "/ctrl/connect", connect_body(cluster, "", &name).replace(r#""true""#, padding)),
        }
    }

    /// Sends a request. Returns the status, and the connection if it stays open.
    async fn ask(
        self,
        mut http: HttpClient,
        request: (&str, &str, String),
    ) -> Result<(u16, Option<HttpClient>)> {
        http.send(request.0, request.1, &request.2).await?;
        if matches!(self, Self::HangUp | Self::LargeHangUp) {
            tokio::time::sleep(HANG_UP_AFTER).await;
            return http.reset().map(|()| (0, None));
        }
        let (status, _) = http.receive().await?;
        Ok((status, Some(http)))
    }

    /// Floods all controllers for `time`. It has a thread of its own, so that the simulated drones do not wait for it.
    pub async fn run(
        self,
        addrs: &[SocketAddr],
        cluster: &str,
        clients: usize,
        time: Duration,
    ) -> Result<Statuses> {
        let (addrs, cluster) = (addrs.to_vec(), cluster.to_owned());
        let flood = move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().during("a runtime")?;
            let (tasks, shared) =
                (LocalSet::new(), Rc::new((cluster, self.padding(), RefCell::new(Statuses::new()))));
            for (client, addr) in addrs.into_iter().cycle().take(clients).enumerate() {
                let shared = shared.clone();
                tasks.spawn_local(async move {
                    let (cluster, padding, statuses) = &*shared;
                    let mut open = None;
                    for number in (client as u64..).step_by(clients) {
                        let asking = async {
                            let http = match open.take() {
                                Some(http) => http,
                                None => HttpClient::open(addr).await?,
                            };
                            self.ask(http, self.request(cluster, padding, number)).await
                        };
                        let status;
                        (status, open) = asking.await.unwrap_or((0, None));
                        *statuses.borrow_mut().entry(status).or_default() += 1;
                    }
                });
            }
            tasks.block_on(&runtime, async { tokio::time::sleep(time).await });
            Ok(shared.2.take())
        };
        tokio::task::spawn_blocking(flood).await.during("a flood")?
    }
}
