//! Framed connections between members.

use super::wire::{Greeting, OpeningReply};
use bytes::{BufMut, Bytes, BytesMut};
use futures::SinkExt;
use futures::stream::SplitSink;
use holdfast_tables::codec::encode;
use holdfast_tls::Stream;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// Longest frame in bytes: an append of the largest batch, with room.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Longest first frame in each direction, in bytes. Its sender is not known yet.
pub const OPENING_BYTES_MAX: usize = 64 << 10;
/// Connecting involves only the peer's kernel. The timeout is short, so that a restored link is noticed soon.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(800);
/// Time to connect and say hello, which takes three round trips with TLS, also between overloaded machines.
pub const HELLO_TIMEOUT: Duration = Duration::from_millis(2_500);
/// AppendEntries in flight on one append connection.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// A framed connection.
pub type Frames = Framed<Stream<TcpStream>, LengthDelimitedCodec>;

/// Frames a connected stream.
pub fn frames(stream: Stream<TcpStream>) -> Frames {
    Framed::new(
        stream,
        LengthDelimitedCodec::builder().little_endian().max_frame_length(FRAME_BYTES_MAX).new_codec(),
    )
}

/// A request or a reply on an rpc connection, which begins with the request's id.
pub fn rpc_frame(id: u64, body: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(8 + body.len());
    frame.put_u64_le(id);
    frame.put_slice(body);
    frame.freeze()
}

/// Writes frames until the queue is closed. Those that wait together share one flush.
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

/// Sets the options of a socket that has just connected or was accepted.
pub fn set_options(stream: &TcpStream) {
    // Small messages must not wait for others. A failed setsockopt only costs speed.
    let _ = stream.set_nodelay(true);
    keep_alive(stream);
}

/// Has the kernel probe idle connections and give up on unacknowledged data, so that a peer that has vanished does
/// not hold a connection forever.
fn keep_alive(stream: &TcpStream) {
    let set = |level: libc::c_int, name: libc::c_int, value: libc::c_int| {
        // SAFETY: the descriptor is open, and the option's value is a c_int that outlives the call.
        let code = unsafe {
            libc::setsockopt(
                stream.as_raw_fd(),
                level,
                name,
                (&raw const value).cast(),
                size_of::<libc::c_int>() as libc::socklen_t,
            )
        };
        if code != 0 {
            tracing::debug!(name, "a socket option can't be set; a vanished peer is noticed later");
        }
    };
    set(libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1);
    set(libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 10);
    set(libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 3);
    set(libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 3);
    set(libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, 15_000);
}

/// What the kernel knows of a TCP connection; none if it does not say.
pub fn tcp_info(socket: RawFd) -> Option<libc::tcp_info> {
    let mut bytes = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the structure holds only integers, and the kernel writes at most `bytes` of it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let code = libc::getsockopt(
            socket,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut bytes,
        );
        (code == 0).then_some(info)
    }
}

/// Whether data is in flight on a connection, and the peer's kernel has acknowledged some within that time.
pub fn is_sending(socket: RawFd, within: Duration) -> bool {
    tcp_info(socket)
        .is_some_and(|info| info.tcpi_unacked > 0 && u128::from(info.tcpi_last_ack_recv) < within.as_millis())
}

/// Answers an opening.
pub async fn reply(frames: &mut Frames, reply: Greeting<OpeningReply>) -> io::Result<()> {
    frames.send(Bytes::from(encode(&reply))).await
}
