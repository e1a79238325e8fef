//! A TCP proxy in front of a controller, to cut a drone or a client off from it, or to make its link slow or lossy.
//!
//! Controllers name the leader's URL in their answers, and drones and clients go straight there. A proxy therefore
//! replaces the controllers' addresses by those of its fellow proxies in what controllers send; all have the same length.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

use super::ports::PortBlock;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Pass,
    /// Connections are closed, and new ones at once.
    Cut,
    /// Connections stay, but nothing gets through in either direction.
    Silent,
}

type Renames = Arc<Vec<(Vec<u8>, Vec<u8>)>>;

/// Bytes that cross a slow line at once.
const PACKET_BYTES: usize = 1_400;

/// One direction of the link to a controller, which all connections share. The sockets before it buffer a lot.
#[derive(Debug, Default)]
pub struct Line(Mutex<Limits>);

#[derive(Debug, Default)]
struct Limits {
    /// The time for one byte, and until when the line is in use.
    pace: Option<(Duration, Instant)>,
    burst_bytes_max: Option<usize>,
}

impl Line {
    /// Limits the bandwidth.
    pub fn set_kbit(&self, kbit: u32) {
        self.0.lock().unwrap().pace = Some((Duration::from_millis(8) / kbit, Instant::now()));
    }

    /// Acts as a path that drops large packets: after a larger burst, nothing more gets through on that connection.
    pub fn drop_above(&self, bytes: usize) {
        self.0.lock().unwrap().burst_bytes_max = Some(bytes);
    }

    /// Reads what crosses the line next.
    async fn read(&self, from: &mut OwnedReadHalf, buffer: &mut [u8]) -> std::io::Result<usize> {
        from.peek(&mut [0]).await?;
        let room = if self.0.lock().unwrap().pace.is_some() { PACKET_BYTES } else { buffer.len() };
        from.read(&mut buffer[..room]).await
    }

    /// Waits until so many bytes have crossed it. False if they are dropped.
    async fn carry(&self, bytes: usize) -> bool {
        let (arrival, fits) = {
            let mut limits = self.0.lock().unwrap();
            let arrival = limits.pace.as_mut().map(|(per_byte, until)| {
                *until = Instant::now().max(*until) + *per_byte * bytes as u32;
                *until
            });
            (arrival, limits.burst_bytes_max.is_none_or(|max| bytes <= max))
        };
        if let Some(arrival) = arrival {
            sleep_until(arrival).await;
        }
        fits
    }
}

/// In front of one controller.
#[derive(Debug)]
pub struct Proxy {
    /// Where it listens.
    pub addr: SocketAddr,
    /// Towards the controller.
    pub up: Arc<Line>,
    /// From the controller.
    pub down: Arc<Line>,
    mode: watch::Sender<Mode>,
    accepting: AbortHandle,
}

impl Proxy {
    async fn start(addr: SocketAddr, target: SocketAddr, renames: Renames) -> Self {
        let listener = TcpListener::bind(addr).await.unwrap_or_else(|e| panic!("a proxy on {addr}: {e}"));
        let (mode, modes) = watch::channel(Mode::Pass);
        let lines: [Arc<Line>; 2] = Default::default();
        let [up, down] = lines.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if *modes.borrow() != Mode::Cut {
                    tokio::spawn(serve(client, target, Arc::clone(&renames), lines.clone(), modes.clone()));
                }
            }
        });
        Self { addr, up, down, mode, accepting: accepting.abort_handle() }
    }

    /// Its URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// Closes all connections, and new ones at once.
    pub fn cut(&self) {
        self.mode.send_replace(Mode::Cut);
    }

    /// Swallows everything: connections stay open and silent.
    pub fn silence(&self) {
        self.mode.send_replace(Mode::Silent);
    }

    /// Lets everything through again. Silenced connections that lost bytes are closed.
    pub fn heal(&self) {
        self.mode.send_replace(Mode::Pass);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
        self.cut();
    }
}

async fn serve(
    client: TcpStream,
    target: SocketAddr,
    renames: Renames,
    [up, down]: [Arc<Line>; 2],
    mut modes: watch::Receiver<Mode>,
) {
    let begun = async {
        while *modes.borrow_and_update() == Mode::Silent {
            modes.changed().await.ok()?;
        }
        TcpStream::connect(target).await.ok()
    };
    let Some(server) = begun.await else { return };
    // Fails only for a connection that is gone, which is seen anyway.
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (client_read, client_write) = client.into_split();
    let (server_read, server_write) = server.into_split();
    tokio::select! {
        () = copy(client_read, server_write, Arc::default(), &up, modes.clone()) => {}
        () = copy(server_read, client_write, renames, &down, modes) => {}
    }
}

/// Copies until either side ends or the proxy is cut. What comes while it is silent is lost, and so is the connection
/// once it no longer is.
async fn copy(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut renames: Renames,
    line: &Line,
    mut modes: watch::Receiver<Mode>,
) {
    let mut buffer = vec![0; 64 * 1024];
    let mut kept = Vec::new();
    let (mut lost, mut is_stuck) = (false, false);
    loop {
        let mode = *modes.borrow_and_update();
        if mode == Mode::Cut || (lost && mode == Mode::Pass) {
            return;
        }
        tokio::select! {
            changed = modes.changed() => if changed.is_err() { return },
            read = line.read(&mut from, &mut buffer) => {
                let Ok(bytes) = read else { return };
                if *modes.borrow() == Mode::Silent {
                    lost = true;
                    if bytes == 0 {
                        // Not even the end gets through.
                        while *modes.borrow_and_update() == Mode::Silent {
                            if modes.changed().await.is_err() { return }
                        }
                        return;
                    }
                    continue;
                }
                if bytes == 0 {
                    let _ = to.write_all(&kept).await;
                    let _ = to.shutdown().await;
                    return;
                }
                is_stuck |= !line.carry(bytes).await;
                if is_stuck {
                    continue;
                }
                if buffer.starts_with(b"HTTP/1.1 101") {
                    // A WebSocket names no controller, and a binary frame may end like the start of an address.
                    renames = Arc::default();
                }
                kept.extend_from_slice(&buffer[..bytes]);
                rename(&mut kept, &renames);
                let hold = held_back(&kept, &renames);
                let rest = kept.split_off(kept.len() - hold);
                if to.write_all(&kept).await.is_err() { return }
                kept = rest;
            }
        }
    }
}

fn rename(bytes: &mut [u8], renames: &Renames) {
    for (old, new) in renames.iter() {
        let mut at = 0;
        while let Some(found) = bytes[at..].windows(old.len()).position(|window| window == old.as_slice()) {
            bytes[at + found..at + found + old.len()].copy_from_slice(new);
            at += found + old.len();
        }
    }
}

/// How many bytes at the end may be the beginning of an address.
fn held_back(bytes: &[u8], renames: &Renames) -> usize {
    let longest = renames.iter().map(|(old, _)| old.len() - 1).max().unwrap_or(0).min(bytes.len());
    (1..=longest)
        .rev()
        .find(|n| renames.iter().any(|(old, _)| old.len() > *n && bytes.ends_with(&old[..*n])))
        .unwrap_or(0)
}

/// One proxy in front of each controller.
#[derive(Debug)]
pub struct ProxySet {
    /// In the order of the controllers.
    pub proxies: Vec<Proxy>,
}

impl ProxySet {
    /// Starts them, on ports of the block.
    pub async fn start(ports: &mut PortBlock, controllers: &[SocketAddr]) -> Self {
        let pairs: Vec<_> = controllers.iter().map(|target| (ports.give(), *target)).collect();
        let bytes = |addr: &SocketAddr| addr.to_string().into_bytes();
        let renames: Renames =
            Arc::new(pairs.iter().map(|(addr, target)| (bytes(target), bytes(addr))).collect());
        assert!(renames.iter().all(|(old, new)| old.len() == new.len()), "addresses of one length");
        let mut proxies = Vec::new();
        for (addr, target) in pairs {
            proxies.push(Proxy::start(addr, target, Arc::clone(&renames)).await);
        }
        Self { proxies }
    }

    /// Their URLs.
    pub fn urls(&self) -> Vec<String> {
        self.proxies.iter().map(Proxy::url).collect()
    }

    /// Cuts off from all controllers; see [`Proxy::cut`].
    pub fn cut(&self) {
        self.proxies.iter().for_each(Proxy::cut);
    }

    /// See [`Proxy::silence`].
    pub fn silence(&self) {
        self.proxies.iter().for_each(Proxy::silence);
    }

    /// See [`Proxy::heal`].
    pub fn heal(&self) {
        self.proxies.iter().for_each(Proxy::heal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_replaced_also_across_two_reads() {
        let renames: Renames = Arc::new(vec![(b"a:11".to_vec(), b"b:22".to_vec())]);
        let mut bytes = b"x a:11 a:11 a:1".to_vec();
        rename(&mut bytes, &renames);
        assert_eq!(bytes, b"x b:22 b:22 a:1");
        assert_eq!(held_back(&bytes, &renames), 3);
        assert_eq!(held_back(b"a:", &renames), 2);
        assert_eq!(held_back(b"a:x", &renames), 0);
        assert_eq!(held_back(b"x", &Arc::default()), 0);
    }
}
