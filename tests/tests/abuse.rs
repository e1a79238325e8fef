//! Clients that mean harm, against a real controller. It must continue to serve, never panic, and take no more memory than
//! `docs/reference/controllers.md` allows for what the clients hold open.

use futures::future::join_all;
use futures::{SinkExt, StreamExt, stream};
use holdfast_api::ApiErrorKind;
use holdfast_api::drone::VersionInfo;
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_tests::harness::{Cluster, LONG, NO_EXPIRY, wait_until};
use holdfast_tests::load::request;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_tungstenite::connect_async_with_config;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const GIB: usize = 1 << 30;
/// The documented memory of a connection.
const CONNECTION_BYTES_MAX: usize = 160 * KIB;
/// The documented memory of bodies that are arriving: of each, and of the larger ones together.
const SMALL_BODY_BYTES_MAX: usize = 64 * KIB;
const LARGE_BODIES_BYTES_MAX: usize = 256 * MIB;
/// What a controller may take besides: code that runs for the first time, write buffers, and the allocator's reserves.
const SLACK_BYTES: usize = 96 * MIB;
/// The beginning of a connect, up to the header that says how long its body is.
const CONNECT: &str = "POST /ctrl/connect HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\n";
/// A request for a drone's socket.
const UPGRADE: &str = "GET /ctrl/c/c/drone-socket HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
    sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

/// A cluster of one controller, without drones.
struct Victim {
    cluster: Cluster,
    addr: String,
    idle_bytes: usize,
}

impl Victim {
    async fn start() -> Self {
        let cluster = Cluster::builder().controllers(1).drones(0).lease(NO_EXPIRY).start().await;
        let mut victim = Self { addr: cluster.url(0).replace("http://", ""), cluster, idle_bytes: 0 };
        victim.assert_serves("before").await;
        victim.idle_bytes = victim.peak_bytes();
        victim
    }

    /// The most memory that the controller has had, by the kernel's count.
    fn peak_bytes(&self) -> usize {
        let pid = self.cluster.controllers[0].pid().unwrap();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let peak =
            status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the controller has ended");
        peak.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * KIB
    }

    /// A new client acquires a key.
    async fn assert_serves(&self, key: &str) {
        let (url, body) =
            (format!("http://{}/ctrl/key/acquire", self.addr), json!({"name": key, "holder": "test"}));
        let answer = self.cluster.http.post_with(&url, &body, &[("connection", "close")]).await;
        assert!(answer.status.is_success(), "{answer:?}");
    }

    async fn finish(self, allowed_bytes: usize) {
        self.assert_serves("after").await;
        let (peak, bound) = (self.peak_bytes(), self.idle_bytes + SLACK_BYTES + allowed_bytes);
        println!(
            "memory: {} MiB before, {} MiB at most, {} MiB allowed",
            self.idle_bytes / MIB,
            peak / MIB,
            bound / MIB
        );
        assert!(peak <= bound);
        assert!(!self.cluster.controllers[0].log().contains("panicked"));
    }
}

fn allow_many_sockets() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    assert!(hard >= 16_384, "this test needs 16,384 open files, and `ulimit -Hn` is {hard}");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
}

async fn open(addr: &str, begin: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(begin).await.unwrap();
    stream
}

/// Repeats `piece`. The controller must close the connection before a gibibyte was sent.
async fn flood(mut stream: TcpStream, piece: &[u8]) {
    for _ in 0..GIB / piece.len() - 1 {
        if timeout(LONG, stream.write_all(piece)).await.expect("it neither reads nor closes").is_err() {
            return;
        }
    }
    panic!("a gibibyte was read");
}

/// As a body with and without a length, as a header, as a frame of a drone and as a frame of a peer, four times each at once.
#[tokio::test]
async fn a_gibibyte_is_cut_off_wherever_it_is_sent() {
    const EACH: usize = 4;
    let victim = Victim::start().await;
    let (http, peer) = (victim.addr.as_str(), victim.cluster.peer_addr(0));
    let piece = "a".repeat(64 * KIB);
    let chunk = format!("{:x}\r\n{piece}\r\n", piece.len());
    let mut floods = Vec::new();
    for _ in 0..EACH {
        for (header, piece) in [
            (format!("content-length: {GIB}\r\n\r\n"), &piece),
            ("transfer-encoding: chunked\r\n\r\n".to_owned(), &chunk),
            ("x-endless: ".to_owned(), &piece),
        ] {
            floods.push(flood(open(http, format!("{CONNECT}{header}").as_bytes()).await, piece.as_bytes()));
        }
        let (mut socket, mut status) = (open(http, UPGRADE.as_bytes()).await, [0; 12]);
        socket.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 101");
        // The head of a masked text frame with a length of 64 bits.
        socket.write_all(&[&[0x81, 0xff][..], &(GIB as u64).to_be_bytes()].concat()).await.unwrap();
        floods.push(flood(socket, piece.as_bytes()));
        floods.push(flood(open(&peer, &(GIB as u32).to_le_bytes()).await, piece.as_bytes()));
    }
    let connections = join_all(floods).await.len();
    victim.finish(connections * (CONNECTION_BYTES_MAX + BODY_BYTES_MAX)).await;
}

/// The seven bytes of this greeting announce a version of 250 MiB.
#[tokio::test]
async fn a_length_in_a_strangers_greeting_takes_no_memory() {
    let victim = Victim::start().await;
    let greeting = [&7_u32.to_le_bytes()[..], &[1, 252], &(250 * MIB as u32).to_le_bytes(), b"0"].concat();
    for _ in 0..20 {
        let mut stream = open(&victim.cluster.peer_addr(0), &greeting).await;
        let _ = timeout(LONG, stream.read_to_end(&mut Vec::new())).await.expect("it stays open");
    }
    victim.finish(CONNECTION_BYTES_MAX).await;
}

/// Sends a byte every few seconds until the controller answers or closes the connection.
async fn trickle(mut stream: TcpStream) {
    while timeout(Duration::from_secs(5), stream.read(&mut [0])).await.is_err()
        && stream.write_all(b"a").await.is_ok()
    {}
}

/// Opens connections that send `begin` and never finish. Each must be dropped, and others must be served meanwhile.
async fn slow_loris(clients: usize, begin: &str, bodies_bytes: usize) {
    /// Beyond the 100 s for which a controller waits for a request.
    const DROPPED_WITHIN: Duration = Duration::from_secs(160);
    allow_many_sockets();
    let victim = Victim::start().await;
    let (mut slow, began) = (Vec::new(), Instant::now());
    for _ in 0..clients {
        slow.push(tokio::spawn(trickle(open(&victim.addr, begin.as_bytes()).await)));
    }
    victim.assert_serves("meanwhile").await;
    assert!(
        slow.iter().filter(|client| client.is_finished()).count() < clients / 2,
        "they were not held together"
    );
    timeout(DROPPED_WITHIN, join_all(slow)).await.expect("slow clients are kept");
    println!("{clients} slow clients were dropped after {:.0?}", began.elapsed());
    victim.finish(clients * CONNECTION_BYTES_MAX + bodies_bytes).await;
}

#[ignore = "two minutes: make test-soak"]
#[tokio::test]
async fn clients_that_never_finish_the_largest_head_are_dropped() {
    slow_loris(10_000, &format!("{CONNECT}x-slow: {}", "a".repeat(63 * KIB)), 0).await;
}

#[ignore = "a gibibyte is sent: make test-soak"]
#[tokio::test]
async fn clients_that_never_finish_the_largest_body_are_dropped() {
    let begin =
        format!("{CONNECT}content-length: {BODY_BYTES_MAX}\r\n\r\n{}", " ".repeat(BODY_BYTES_MAX - KIB));
    slow_loris(1_000, &begin, LARGE_BODIES_BYTES_MAX + 1_000 * SMALL_BODY_BYTES_MAX).await;
}

/// Registers a drone that only answers pings. The task ends with its socket.
async fn idle_drone(addr: &str, number: usize) -> Result<JoinHandle<()>, Error> {
    let (url, config) =
        (format!("ws://{addr}/ctrl/c/c/drone-socket"), WebSocketConfig::default().read_buffer_size(KIB));
    let (mut socket, _) = connect_async_with_config(url, Some(config), true).await?;
    socket
        .send(json!({"version": VersionInfo::current(), "name": format!("dr-{number}")}).to_string().into())
        .await?;
    let answer = socket.next().await;
    assert!(matches!(answer, Some(Ok(Message::Text(_)))), "{answer:?}");
    Ok(tokio::spawn(async move { while let Some(Ok(Message::Ping(_))) = socket.next().await {} }))
}

#[ignore = "ten thousand sockets: make test-soak"]
#[tokio::test]
async fn ten_thousand_idle_drones_are_kept_and_one_more_is_refused() {
    const DRONES: usize = 10_000;
    /// Six times as long as a drone may be silent.
    const HELD_FOR: Duration = Duration::from_secs(30);
    allow_many_sockets();
    let victim = Victim::start().await;
    let opening =
        stream::iter(0..DRONES).map(|number| idle_drone(&victim.addr, number)).buffer_unordered(128);
    let drones: Vec<_> = opening.map(Result::unwrap).collect().await;
    sleep(HELD_FOR).await;
    victim.assert_serves("meanwhile").await;
    assert_eq!(drones.iter().filter(|drone| drone.is_finished()).count(), 0, "sockets were closed");
    let refused = idle_drone(&victim.addr, DRONES).await;
    assert!(
        matches!(&refused, Err(Error::Http(answer)) if answer.headers().contains_key("retry-after")),
        "{refused:?}"
    );
    drones.iter().for_each(JoinHandle::abort);
    wait_until("a drone finds room again", LONG, async || idle_drone(&victim.addr, DRONES).await).await;
    victim.finish(DRONES * CONNECTION_BYTES_MAX).await;
}

/// Every second connect has an `Idempotency-Key`, as those of our own clients do, and so costs an entry of the log.
#[ignore = "a minute: make test-soak"]
#[tokio::test]
async fn a_flood_of_connects_without_a_drone_leaves_nothing_behind() {
    const CONNECTS: u32 = 100_000;
    const AT_ONCE: usize = 1_000;
    allow_many_sockets();
    let victim = Victim::start().await;
    let (cluster, began) = (&victim.cluster, Instant::now());
    let (url, http) = (format!("{}/ctrl/connect", cluster.url(0)), holdfast_test_support::http::client());
    let connect = async |number: u32| {
        sleep_until(began + Duration::from_secs(60) * number / CONNECTS).await;
        let key = format!("flood-{number}");
        let mut connect = http.post(&url).timeout(LONG).json(&request(&cluster.name, &key));
        if number.is_multiple_of(2) {
            connect = connect.header("idempotency-key", &key);
        }
        let answer: serde_json::Value = connect.send().await.unwrap().json().await.unwrap();
        assert_eq!(answer["code"], json!(ApiErrorKind::NoDroneAvailable), "{answer}");
    };
    stream::iter(0..CONNECTS).for_each_concurrent(AT_ONCE, connect).await;
    let log_bytes = cluster.controllers[0].log().len();
    println!("{CONNECTS} connects were refused in {:.0?}; {log_bytes} bytes were logged", began.elapsed());
    assert!(log_bytes < MIB);
    assert!(cluster.keys().await.iter().all(|key| !key.name.starts_with("flood-")));
    victim.finish(AT_ONCE * CONNECTION_BYTES_MAX).await;
}
