//! All clients behind real nginx and HAProxy, configured as `docs/reference/load-balancers.md` shows, and behind
//! a load balancer that responds with its own pages.

use super::checks::{assert_name_holders, assert_print};
use super::locker::{KINDS, Route, Wait};
use super::other_clusters::FIRST_PROBE;
use super::{LEASE, OUTAGE, PROMPT, RETRY_S, assert_acquire, occupy, plan, release, wait_for_waiters};
use futures::future::join_all;
use holdfast_tests::harness::{Cluster, SHORT, command, wait_until};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

const PAGE: &str = include_str!("../../../docs/reference/load-balancers.md");
/// The load balancer's name on the page.
const NAME: &str = "holdfast.example.com:7100";
/// Longer than nginx's default timeout of 60 s, and the 50 s in Debian's configuration of HAProxy.
const QUIET: Duration = Duration::from_secs(61);

/// The rest of `nginx.conf`: a single process that writes only to its directory and logs to standard error.
const NGINX: &str = "daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    RECIPE
}";
/// The rest of `haproxy.cfg`, with Debian's timeouts.
const HAPROXY: &str = "defaults
    log stderr format raw local0
    mode http
    option httplog
    timeout connect 5s
    timeout client 50s
    timeout server 50s
RECIPE
";

struct Balancer {
    program: &'static str,
    url: String,
    log: PathBuf,
    _child: Child,
}

impl Balancer {
    async fn start(cluster: &mut Cluster, program: &'static str, frame: &str, flags: &[&str]) -> Self {
        let (address, dir) = (cluster.free_addr(), cluster.dir());
        let block = PAGE.split("```").find_map(|block| block.strip_prefix(program)).unwrap();
        let mut recipe = block.replace("10.0.0.9:7100", &address.to_string());
        for (number, url) in (1..).zip(cluster.urls()) {
            recipe = recipe.replace(&format!("10.0.0.{number}:7101"), url.trim_start_matches("http://"));
        }
        assert!(!recipe.contains("10.0.0."), "an address of the page was not replaced: {recipe}");
        let (config, log) = (dir.join(format!("{program}.conf")), dir.join(format!("{program}.log")));
        std::fs::write(&config, frame.replace("RECIPE", &recipe)).unwrap();
        let child = Command::from(command(Path::new(program), None))
            .env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()))
            .current_dir(dir)
            .args(flags)
            .arg(config)
            .stderr(File::create(&log).unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap_or_else(|error| panic!("{program}: {error}; `.ci/prerequisites.sh test` installs it"));
        wait_until(&format!("{program} listens"), SHORT, async || {
            TcpStream::connect(address).await.map_err(|_| std::fs::read_to_string(&log))
        })
        .await;
        Self { program, url: format!("http://{address}"), log, _child: child }
    }

    /// Opens a watch that, unlike those of the clients, does not reconnect.
    async fn plain_watch(&self) -> reqwest::Response {
        let url = format!("{}/ctrl/keys/watch?prefix={}", self.url, self.program);
        let request = holdfast_test_support::http::client().get(url).header("host", NAME);
        let response = tokio::time::timeout(SHORT, request.send()).await.expect("the head is not held back");
        response.unwrap().error_for_status().unwrap()
    }

    /// Clients would hide a timeout by their retries. HAProxy logs one as the termination state `sH`, `sD` or `cD`.
    fn assert_no_timeout(&self) {
        let log = std::fs::read_to_string(&self.log).unwrap();
        assert!(!["timed out", " sH-", " sD-", " cD-"].iter().any(|sign| log.contains(sign)), "{log}");
    }
}

/// Forms a waiting cluster. Nothing listens at its advertised URLs, so no client can bypass a load balancer.
async fn form_hidden(cluster: &mut Cluster) {
    for index in 0..cluster.controllers.len() {
        let unreachable = format!("http://{}", cluster.free_addr());
        cluster.controllers[index].kill9();
        cluster.controllers[index].set_flag("--advertise-url", &unreachable);
        cluster.restart_controller(index);
    }
    cluster.form_again(LEASE).await;
    cluster.wait_controllers().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_watches_and_drones_outlast_the_default_timeouts() {
    let origin = format!("http://{NAME}");
    let plan = plan(3).no_elections().controller_flag("--allowed-origin", &origin);
    let mut cluster = plan.waiting().drones(2).start().await;
    cluster.drones.iter_mut().for_each(|drone| drone.kill9());
    form_hidden(&mut cluster).await;
    let dead = (cluster.leader().await + 1) % 3;
    cluster.controllers[dead].kill9();
    let alive = [1, 2].map(|offset| cluster.url((dead + offset) % 3));
    let balancers = [
        Balancer::start(&mut cluster, "nginx", NGINX, &["-e", "stderr", "-p", ".", "-c"]).await,
        Balancer::start(&mut cluster, "haproxy", HAPROXY, &["-db", "-f"]).await,
    ];

    let (mut held, mut waiters, mut watchers, mut plain) = (vec![], vec![], vec![], vec![]);
    for (drone, balancer) in balancers.iter().enumerate() {
        cluster.drones[drone].set_flag("--controller", &balancer.url);
        cluster.restart_drone(drone);
        held.extend(occupy(&cluster, balancer.program).await);
        let route = Route::to(vec![balancer.url.clone()]);
        waiters.extend(route.hold_all(balancer.program, Wait::Seconds(120)));
        watchers.extend(route.watch_all(balancer.program));
        plain.push(balancer.plain_watch().await);
    }
    wait_for_waiters(&cluster, &alive, balancers.len() * KINDS.len()).await;
    sleep(QUIET).await;

    release(&cluster, &held).await;
    let deadline = Instant::now() + PROMPT;
    for line in join_all(watchers.iter_mut().map(|watcher| watcher.line(deadline))).await {
        assert!(line.contains("released"), "{line}");
    }
    for mut watch in plain {
        let mut text = String::new();
        while !text.contains("event: released") {
            let chunk = timeout_at(deadline, watch.chunk()).await.expect("events are not held back");
            text += &String::from_utf8_lossy(&chunk.unwrap().expect("the watch is still open"));
        }
    }
    assert_acquire(&cluster, waiters).await;
    for (drone, balancer) in balancers.iter().enumerate() {
        cluster.wait_drone(drone).await;
        balancer.assert_no_timeout();
    }
}

/// Relays a connection until `own_status` is set. While it is set, responds with a page of that status, as Traefik does
/// while it has no route.
async fn relay_or_respond(
    mut client: TcpStream,
    controller: String,
    mut own_status: watch::Receiver<Option<u16>>,
) -> std::io::Result<()> {
    let status = *own_status.borrow_and_update();
    let Some(status) = status else {
        let mut server = TcpStream::connect(controller).await?;
        return tokio::select! {
            copied = copy_bidirectional(&mut client, &mut server) => copied.map(drop),
            _ = own_status.changed() => Ok(()),
        };
    };
    client.read_u8().await?;
    let page =
        format!("HTTP/1.1 {status} No Route\r\ncontent-length: 8\r\nconnection: close\r\n\r\nno route");
    client.write_all(page.as_bytes()).await?;
    // An unread request would reset the connection, and the page could be lost.
    copy(&mut client, &mut sink()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_balancers_own_pages_end_no_wait_or_holder_watch_that_it_has_served() {
    let mut cluster = plan(1).waiting().start().await;
    form_hidden(&mut cluster).await;
    let listener = TcpListener::bind(cluster.free_addr()).await.unwrap();
    let route = Route::to(vec![format!("http://{}", listener.local_addr().unwrap())]);
    let route = route.with("HOLDFAST_TIMEOUT", format!("{RETRY_S}s"));
    let (own_status, statuses) = watch::channel(None);
    let controller = cluster.url(0).replace("http://", "");
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay_or_respond(client, controller.clone(), statuses.clone()));
        }
    });
    let held = occupy(&cluster, "key").await;
    let waiters = route.hold_all("key", Wait::Forever);
    let mut watchers = route.watch_holders("key");
    assert_name_holders(&cluster, &mut watchers).await;
    wait_for_waiters(&cluster, &cluster.urls(), waiters.len()).await;
    sleep(FIRST_PROBE).await;

    for status in [200, 500, 404] {
        own_status.send_replace(Some(status));
        sleep(OUTAGE).await;
    }
    // For a new client, the same page shows a wrong URL.
    for mut latecomer in route.hold_all("late", Wait::Forever) {
        let output = latecomer.exit(SHORT).await;
        let names_status = String::from_utf8_lossy(&output.stderr).contains("404");
        assert!(names_status && output.status.code() == Some(1), "{latecomer}: {output:?}");
    }
    own_status.send_replace(None);

    wait_for_waiters(&cluster, &cluster.urls(), waiters.len()).await;
    // A watch that has not reconnected yet gets this event from the history.
    release(&cluster, &held).await;
    assert_print(&mut watchers, "none").await;
    assert_acquire(&cluster, waiters).await;
}
