//! One server of etcd or Consul with its default settings, on the first host of a network that no packet leaves.

use crate::beats::command_at;
use crate::child::Server;
use crate::problem::{During, Result, problem};
use crate::summary::first_line;
use holdfast_tests::harness::{LONG, target_tmp};
use holdfast_tests::hosts::{HostThreads, Network};
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

/// Time between two requests that ask whether a server is ready.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// The server, and how to take a lock from it.
pub struct Other {
    /// The wrapper's name and version.
    pub name: String,
    /// The wrapper's command line before the ttl and the key.
    before: Vec<String>,
    /// The same after the key.
    after: &'static [&'static str],
    _server: Server,
    pub net: Network,
    _dir: TempDir,
}

/// Starts a server in a new directory, and waits until a response from `url` contains `ready`.
async fn serve(
    net: &Network,
    program: &Path,
    args: &[&str],
    url: &str,
    ready: &str,
) -> Result<(Server, TempDir)> {
    let dir = tempfile::Builder::new().prefix("takeover-").tempdir_in(target_tmp()).during("a directory")?;
    let mut command = command_at(net, 0, program);
    command.args(args).arg("--data-dir").arg(dir.path().join("data"));
    let mut server = Server::start(command, dir.path().join("log"), Signal::SIGKILL)?;
    let (threads, end) = (HostThreads::start(net, 0), Instant::now() + LONG);
    while !threads.client().get(url).await.is_ok_and(|answer| answer.text.contains(ready)) {
        server.check()?;
        if Instant::now() > end {
            return problem(format!("{url} is not ready after {LONG:?}:\n{}", server.log_tail()));
        }
        sleep(POLL_EVERY).await;
    }
    Ok((server, dir))
}

fn version(program: &Path) -> String {
    let line = first_line(program, &["version"]);
    line.rsplit(' ').next().unwrap_or_default().trim_start_matches('v').to_owned()
}

impl Other {
    /// Starts etcd.
    pub async fn etcd(program: &Path, hosts: usize) -> Result<Self> {
        let (net, etcdctl) = (Network::make(hosts), program.with_file_name("etcdctl"));
        let url = format!("http://{}:2379", net.addr(0));
        let args = ["--listen-client-urls", &url, "--advertise-client-urls", &url];
        let (_server, _dir) = serve(&net, program, &args, &format!("{url}/health"), "true").await?;
        let before = vec![etcdctl.display().to_string(), format!("--endpoints={url}"), "lock".to_owned()];
        Ok(Self {
            name: format!("etcdctl lock {}", version(&etcdctl)),
            before,
            after: &["--"],
            _server,
            net,
            _dir,
        })
    }

    /// Starts Consul.
    pub async fn consul(program: &Path, hosts: usize) -> Result<Self> {
        let net = Network::make(hosts);
        let addr = net.addr(0).to_string();
        let offline = "disable_update_check = true";
        let args = ["agent", "-server", "-bootstrap", "-bind", &addr, "-client", &addr, "-hcl", offline];
        // Sessions need the health check of the server's node.
        let checks = format!("http://{addr}:8500/v1/health/state/passing");
        let (_server, _dir) = serve(&net, program, &args, &checks, "serfHealth").await?;
        // Without a shell, its signals reach the command itself.
        let before =
            [&program.display().to_string(), "lock", "-shell=false", &format!("-http-addr={addr}:8500")];
        let before = before.map(str::to_owned).into();
        Ok(Self { name: format!("consul lock {}", version(program)), before, after: &[], _server, net, _dir })
    }

    /// Returns the wrapper's command line, up to the command.
    pub fn wrapper(&self, key: &str, ttl_s: Option<u64>) -> Vec<String> {
        let after = [key].into_iter().chain(self.after.iter().copied()).map(str::to_owned);
        self.before.iter().cloned().chain(ttl_s.map(|ttl_s| format!("--ttl={ttl_s}"))).chain(after).collect()
    }
}
