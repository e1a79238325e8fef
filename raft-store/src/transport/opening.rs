//! The handshake that opens a connection between two processes, with or without TLS.
//!
//! ```text
//!   connects                         accepts
//!   TCP, TLS if it has certificates ──▶ TLS if it has certificates
//!   Greeting<Opening> ────────────────▶
//!                     ◀──────────────── Greeting<OpeningReply>
//! ```
//!
//! If only one side uses TLS, the refusal is sent in a form that the other understands, and both log why.

use super::frames::{
    CONNECT_TIMEOUT, FRAME_BYTES_MAX, Frames, HELLO_TIMEOUT, OPENING_BYTES_MAX, frames, reply, set_options,
};
use super::wire::{Greeting, Opening, OpeningReply, Refusal};
use crate::identity::address::{host, is_local_host};
use crate::identity::naming::DiskIdentity;
use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use holdfast_tables::codec::{decode_small, encode};
use holdfast_tls::{PeerTls, Stream, explain};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{sleep_until, timeout};

/// How long a logged refusal is suppressed, since a refused process retries many times a second.
const LOG_COOLDOWN: Duration = Duration::from_secs(60);
/// The timeout for connecting to the IPs at which a member was last seen. It is below [`HELLO_TIMEOUT`], so
/// that an IP that never responds cannot hide the result of connecting to the member's recorded address.
const HINTS_TIMEOUT: Duration = Duration::from_millis(2_200);
/// Most refusal reasons that are remembered to suppress duplicate log lines.
const REASONS_MAX: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}")]
    Network(String),
    /// One side refuses the other's certificate, or has none.
    #[error("{0}")]
    Tls(String),
}

/// Connects, sends `greeting` and reads the reply. With TLS, the peer's certificate must match `names`.
pub async fn open(
    addr: &str,
    tls: Option<&PeerTls>,
    names: Vec<String>,
    greeting: &Greeting<Opening>,
) -> Result<(Frames, Greeting<OpeningReply>), OpenError> {
    let failed = |doing: &str, error: &io::Error| match explain(error) {
        Some(why) => OpenError::Tls(format!("{addr}: {why}")),
        None => OpenError::Network(format!("{doing} {addr}: {error}")),
    };
    let connected = timeout(CONNECT_TIMEOUT, holdfast_resolver::connect(addr)).await;
    let socket = connected
        .unwrap_or_else(|_| Err(timed_out(addr)))
        .map_err(|error| failed("connecting to", &with_loopback_hint(addr, error)))?;
    set_options(&socket);
    let stream = match tls {
        Some(tls) => tls.connect(names, socket).await.map_err(|error| failed("connecting to", &error))?,
        None => Stream::Plain(socket),
    };
    let mut frames = frames(stream);
    let sent = frames.send(Bytes::from(encode(greeting))).await;
    // Read the reply even if sending failed: a peer that rejects our certificate gives its reason there.
    let answer = match (next_greeting(&mut frames).await, sent) {
        (Some(answer), _) => answer.map_err(|error| failed("greeting", &error))?,
        (None, Err(error)) => return Err(failed("greeting", &error)),
        (None, Ok(())) => return Err(OpenError::Network(format!("{addr} closed the connection"))),
    };
    let answer = decode_small(&answer).map_err(|error| OpenError::Network(format!("{addr}: {error}")))?;
    Ok((frames, answer))
}

/// Adds advice to a connection error if the name in `addr` resolves to loopback.
fn with_loopback_hint(addr: &str, error: io::Error) -> io::Error {
    let name = host(addr);
    match holdfast_resolver::cached(&name).first().map(SocketAddr::ip) {
        Some(ip) if ip.is_loopback() && !is_local_host(&name) => io::Error::new(
            error.kind(),
            format!("{error}; here {name} resolves to the loopback address {ip}"),
        ),
        _ => error,
    }
}

fn timed_out(addr: &str) -> io::Error {
    let name = host(addr);
    if name.parse::<IpAddr>().is_err() && holdfast_resolver::cached(&name).is_empty() {
        return io::Error::new(io::ErrorKind::TimedOut, "the name server has not responded yet");
    }
    io::ErrorKind::TimedOut.into()
}

/// Like [`open`], but if `addr` fails or is slow, also tries `hints`, other addresses at which the member was
/// seen. A hint is used only if the process there accepts and has the member's disk identity, `disk`.
/// Otherwise the result is that of `addr`.
pub async fn open_member(
    (addr, hints): (&str, &[SocketAddr]),
    disk: DiskIdentity,
    tls: Option<&PeerTls>,
    names: &[String],
    hello: &Greeting<Opening>,
) -> Result<(Frames, Greeting<OpeningReply>), OpenError> {
    let hints_end = tokio::time::Instant::now() + HINTS_TIMEOUT;
    let attempt = |hint: Option<SocketAddr>| async move {
        let at = hint.map_or_else(|| addr.to_owned(), |hint| hint.to_string());
        let opened = tokio::select! {
            opened = open(&at, tls, names.to_vec(), hello) => opened,
            () = sleep_until(hints_end), if hint.is_some() => return Err(None),
        };
        match opened.as_ref().map(|(_, greeting)| &greeting.content) {
            Ok(OpeningReply::Welcome { identity, .. }) if !identity.differs(disk) => Ok(opened),
            _ => Err(hint.is_none().then_some(opened)),
        }
    };
    let attempts = [None].into_iter().chain(hints.iter().copied().map(Some)).map(attempt).collect();
    holdfast_resolver::race(attempts).await.unwrap_or_else(|failures| {
        let by_name = failures.into_iter().flatten().next();
        by_name.unwrap_or_else(|| Err(OpenError::Network(format!("{addr} was not dialled"))))
    })
}

#[derive(Debug, thiserror::Error)]
enum ReceiveError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Refused(&'static str),
}

#[derive(Default)]
pub struct Openings {
    /// If set, only TLS connections are accepted.
    tls: Option<PeerTls>,
    /// If true, connections from other users are refused.
    owner_only: bool,
    /// When each refusal was last logged, by source address and reason.
    logged: Mutex<BTreeMap<(IpAddr, String), Instant>>,
}

impl Openings {
    pub fn new(tls: Option<PeerTls>, owner_only: bool) -> Self {
        Self { tls, owner_only, logged: Mutex::default() }
    }

    pub async fn receive(
        &self,
        socket: TcpStream,
        from: SocketAddr,
    ) -> io::Result<(Frames, Greeting<Opening>)> {
        set_options(&socket);
        let received = timeout(HELLO_TIMEOUT, self.open(socket)).await;
        match received.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no hello"))? {
            Ok(received) => Ok(received),
            Err(ReceiveError::Io(error)) => {
                if let Some(why) = explain(&error) {
                    self.log(from.ip(), why);
                }
                Err(error)
            }
            Err(ReceiveError::Refused(why)) => {
                self.log(from.ip(), why.to_owned());
                Err(io::Error::other(why))
            }
        }
    }

    async fn open(&self, socket: TcpStream) -> Result<(Frames, Greeting<Opening>), ReceiveError> {
        if self.owner_only && !holdfast_sockets::is_from_owner(&socket) {
            return Err(ReceiveError::Refused(
                "it is closed already, or comes from another user, whom --auth owner refuses",
            ));
        }
        let stream = match &self.tls {
            None => Stream::Plain(socket),
            Some(tls) => {
                let mut begin = [0; 3];
                let count = socket.peek(&mut begin).await?;
                if !is_tls(&begin[..count]) {
                    refuse_plain(socket).await?;
                    return Err(ReceiveError::Refused(
                        "it connects without TLS: give every controller --peer-tls-cert, --peer-tls-key and --peer-ca",
                    ));
                }
                tls.accept(socket).await?
            }
        };
        let mut frames = frames(stream);
        match first(&mut frames).await {
            // A TLS handshake fails here, because its first bytes parse as an oversized frame length.
            Err(_) if self.tls.is_none() && is_tls(frames.read_buffer()) => {
                frames.get_mut().write_all(b"This controller has no certificate.\n").await?;
                Err(ReceiveError::Refused(
                    "it connects with TLS, and this controller has no certificate: give every controller --peer-tls-cert, \
                     --peer-tls-key and --peer-ca, or none",
                ))
            }
            first => Ok((frames, decode_small(&first?).map_err(io::Error::other)?)),
        }
    }

    fn log(&self, from: IpAddr, why: String) {
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < LOG_COOLDOWN);
        if logged.len() < REASONS_MAX && !logged.contains_key(&(from, why.clone())) {
            tracing::warn!(%from, why, "refused the connection of a controller");
            logged.insert((from, why), Instant::now());
        }
    }
}

/// Returns whether `begin`, a connection's first bytes, starts a TLS handshake. A plain greeting cannot start
/// so: read as its frame length, these bytes would exceed [`OPENING_BYTES_MAX`].
fn is_tls(begin: &[u8]) -> bool {
    match begin {
        [0x16, 0x03, minor, ..] => *minor > 0,
        [0x16, 0x03] | [0x16] => true,
        _ => false,
    }
}

/// Receives the first frame in either direction, which has a lower limit than later ones.
async fn next_greeting(frames: &mut Frames) -> Option<io::Result<BytesMut>> {
    frames.codec_mut().set_max_frame_length(OPENING_BYTES_MAX);
    let greeting = frames.next().await;
    frames.codec_mut().set_max_frame_length(FRAME_BYTES_MAX);
    greeting
}

async fn first(frames: &mut Frames) -> io::Result<BytesMut> {
    next_greeting(frames).await.ok_or(io::ErrorKind::UnexpectedEof)?
}

async fn refuse_plain(socket: TcpStream) -> io::Result<()> {
    let mut frames = frames(Stream::Plain(socket));
    // Read the peer's greeting first: closing a socket with unread data can discard our response.
    first(&mut frames).await?;
    let refusal = Refusal::Other(
        "it accepts only TLS connections: give this controller --peer-tls-cert, --peer-tls-key and --peer-ca"
            .to_owned(),
    );
    reply(&mut frames, Greeting::new(OpeningReply::Refused(refusal))).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::naming::Starts;
    use tokio::net::TcpListener;

    /// A process that responds to every opening with `response`, or never.
    async fn peer(response: Option<OpeningReply>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let mut kept = Vec::new();
            while let Ok((socket, from)) = listener.accept().await {
                let Ok((mut frames, _)) = Openings::default().receive(socket, from).await else { continue };
                if let Some(response) = response.clone() {
                    let _ = reply(&mut frames, Greeting::new(response)).await;
                }
                kept.push(frames);
            }
        });
        addr
    }

    #[tokio::test]
    async fn a_hint_counts_only_if_the_member_welcomes_the_hello_there() {
        let welcome =
            |identity| OpeningReply::Welcome { identity, starts: Starts::default(), url: String::new() };
        let disk = DiskIdentity::random();
        let waits = OpeningReply::Refused(Refusal::Waiting(disk));
        let (member, silent) = (peer(Some(welcome(disk))).await, peer(None).await);
        let (waiting, other) =
            (peer(Some(waits.clone())).await, peer(Some(welcome(DiskIdentity::random()))).await);
        let dismisses = peer(Some(OpeningReply::Refused(Refusal::Removed))).await;
        for (named, hints, expected) in [
            (silent, vec![member], welcome(disk)),
            (other, vec![silent, dismisses, member], welcome(disk)),
            (member, vec![silent], welcome(disk)),
            (waiting, vec![dismisses, other, silent], waits),
        ] {
            let (addr, greeting) = (named.to_string(), Greeting::new(Opening::Identify));
            let (_, response) = open_member((&addr, &hints), disk, None, &[], &greeting).await.unwrap();
            assert_eq!(response.content, expected, "{named} and {hints:?}");
        }
    }

    #[tokio::test]
    async fn a_long_response_is_refused_or_quoted_in_part() {
        let ask = async |bytes| {
            let addr = peer(Some(OpeningReply::Refused(Refusal::Other("x".repeat(bytes))))).await;
            open(&addr.to_string(), None, Vec::new(), &Greeting::new(Opening::Identify)).await
        };
        assert!(ask(OPENING_BYTES_MAX).await.is_err());
        let OpeningReply::Refused(refusal) = ask(OPENING_BYTES_MAX / 2).await.unwrap().1.content else {
            panic!("it is no refusal")
        };
        assert_eq!(refusal.to_string().len(), 1024);
    }

    #[test]
    fn no_plain_opening_is_taken_for_tls() {
        for length in 1..=OPENING_BYTES_MAX {
            assert!(!is_tls(&u32::try_from(length).unwrap().to_le_bytes()[..3]), "{length}");
        }
        assert!(is_tls(&[0x16, 0x03, 0x01, 0x02, 0x00]) && is_tls(&[0x16, 0x03, 0x03]) && !is_tls(&[]));
        assert!(u32::from_le_bytes([0x16, 0x03, 0x01, 0x00]) as usize > OPENING_BYTES_MAX);
    }
}
