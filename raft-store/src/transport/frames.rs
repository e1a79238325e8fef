//! Framed connections between members.

use super::wire::{Greeting, OpeningReply};
use bytes::{BufMut, Bytes, BytesMut};
use futures::SinkExt;
use futures::stream::SplitSink;
use holdfast_tables::codec::encode;
use holdfast_tls::Stream;
use holdfast_tls::tcp::{self, TcpKeepalive};
use std::io;
use std::os::fd::RawFd;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// The frame size limit, which fits an append of the largest batch with room to spare.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// The size limit of the first frame in each direction, whose sender is not authenticated yet.
pub const OPENING_BYTES_MAX: usize = 64 << 10;
/// The TCP connect timeout. It is short, so that a restored link is noticed soon.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(800);
/// The timeout for connecting and the handshake: three round trips with TLS, even on overloaded machines.
pub const HELLO_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Most AppendEntries requests in flight on one connection.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;

pub type Frames = Framed<Stream<TcpStream>, LengthDelimitedCodec>;

pub fn frames(stream: Stream<TcpStream>) -> Frames {
    Framed::new(
        stream,
        LengthDelimitedCodec::builder().little_endian().max_frame_length(FRAME_BYTES_MAX).new_codec(),
    )
}

/// Builds an RPC request or reply frame: the request's id, then `body`.
pub fn rpc_frame(id: u64, body: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(8 + body.len());
    frame.put_u64_le(id);
    frame.put_slice(body);
    frame.freeze()
}

/// Writes frames until the queue is closed. Frames that are queued together share one flush.
pub async fn write_queued(
    mut sink: SplitSink<Frames, Bytes>,
    mut queue: mpsc::Receiver<Bytes>,
) -> io::Result<()> {
    while let Some(frame) = queue.recv().await {
        sink.feed(frame).await?;
        while let Ok(frame) = queue.try_recv() {
            sink.feed(frame).await?;
        }
        sink.flush().await?;
    }
    Ok(())
}

/// Enables TCP keepalive and a send timeout, so that a vanished peer does not hold a connection forever.
pub fn set_options(stream: &TcpStream) {
    let probes = TcpKeepalive::new().with_time(Duration::from_secs(10)).with_interval(Duration::from_secs(3));
    tcp::set_options(stream, &probes.with_retries(3), Duration::from_secs(15));
}

/// Returns true if `socket` has data in flight, and the peer's last TCP ACK is more recent than `within`.
pub fn is_sending(socket: RawFd, within: Duration) -> bool {
    let info = tcp::info(socket);
    info.tcpi_unacked > 0 && u128::from(info.tcpi_last_ack_recv) < within.as_millis()
}

pub async fn reply(frames: &mut Frames, reply: Greeting<OpeningReply>) -> io::Result<()> {
    frames.send(Bytes::from(encode(&reply))).await
}
