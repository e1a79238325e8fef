//! The five messages of ZooKeeper's protocol that the benchmark sends, as `zookeeper.jute` defines them.
//!
//! The crate `zookeeper-client` pings only on its own timer, so it cannot measure renewals.
//! Numbers are big-endian. Frames, strings and lists begin with their length in four bytes.

use crate::problem::{During, Result, problem};
use bytes::BufMut;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Time after which a silent session expires: the default expiry of Holdfast's keys.
pub const TIMEOUT_MS: i32 = 60_000;
/// No answer to these messages is longer.
const ANSWER_BYTES_MAX: usize = 4096;
const OP_CREATE: i32 = 1;
const OP_DELETE: i32 = 2;
const OP_PING: i32 = 11;
const OP_CLOSE_SESSION: i32 = -11;
/// All pings have this request id.
const PING_XID: i32 = -2;
const ALL_PERMISSIONS: i32 = 31;
const EPHEMERAL: i32 = 1;
const ANY_VERSION: i32 = -1;

/// A session on its own connection, with one request in flight.
pub struct Session {
    stream: BufReader<TcpStream>,
    /// Id of the last request that was not a ping.
    xid: i32,
}

fn put_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn header(xid: i32, op: i32) -> Vec<u8> {
    [xid.to_be_bytes(), op.to_be_bytes()].concat()
}

fn number_at(answer: &[u8], at: usize) -> Result<i32> {
    let bytes = answer.get(at..).and_then(|rest| rest.first_chunk::<4>());
    Ok(i32::from_be_bytes(*bytes.during("an answer of ZooKeeper is too short")?))
}

impl Session {
    /// Opens a new session.
    pub async fn open(addr: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(addr).await.during(addr)?;
        stream.set_nodelay(true).during("TCP_NODELAY")?;
        let mut session = Self { stream: BufReader::new(stream), xid: 0 };
        // Protocol version, last transaction seen, time-out, session id, password, read-only.
        let mut request = Vec::<u8>::new();
        request.put_i32(0);
        request.put_i64(0);
        request.put_i32(TIMEOUT_MS);
        request.put_i64(0);
        put_sized(&mut request, &[0; 16]);
        request.put_u8(0);
        // The answer begins with the protocol version and the granted time-out.
        let answer = session.exchange(&request).await?;
        match number_at(&answer, 4)? {
            TIMEOUT_MS => Ok(session),
            other => problem(format!("ZooKeeper granted a session of {other} ms, not {TIMEOUT_MS} ms")),
        }
    }

    /// Creates a node that ends with this session. It is an error if the node exists.
    pub async fn create_ephemeral(&mut self, path: &str, data: &str) -> Result<()> {
        self.xid += 1;
        let mut request = header(self.xid, OP_CREATE);
        put_sized(&mut request, path.as_bytes());
        put_sized(&mut request, data.as_bytes());
        // The access list has one entry.
        request.put_i32(1);
        request.put_i32(ALL_PERMISSIONS);
        put_sized(&mut request, b"world");
        put_sized(&mut request, b"anyone");
        request.put_i32(EPHEMERAL);
        self.call(&request).await.during(path)
    }

    /// Deletes a node. It is an error if the node does not exist.
    pub async fn delete(&mut self, path: &str) -> Result<()> {
        self.xid += 1;
        let mut request = header(self.xid, OP_DELETE);
        put_sized(&mut request, path.as_bytes());
        request.put_i32(ANY_VERSION);
        self.call(&request).await.during(path)
    }

    /// Renews the session, and with it all its nodes.
    pub async fn ping(&mut self) -> Result<()> {
        self.call(&header(PING_XID, OP_PING)).await
    }

    /// Ends the session, which deletes all its nodes.
    pub async fn close(mut self) -> Result<()> {
        let mut frame = Vec::new();
        put_sized(&mut frame, &header(self.xid + 1, OP_CLOSE_SESSION));
        self.stream.get_mut().write_all(&frame).await.during("closing a session")?;
        // The server closes the connection, at times before its response.
        self.stream.read_to_end(&mut Vec::new()).await.map(drop).during("closing a session")
    }

    async fn call(&mut self, request: &[u8]) -> Result<()> {
        // The answer begins with the request id, a transaction id of eight bytes and an error code.
        let answer = self.exchange(request).await?;
        let (sent, xid, code) = (number_at(request, 0)?, number_at(&answer, 0)?, number_at(&answer, 12)?);
        if xid != sent || code != 0 {
            return problem(format!("ZooKeeper answered request {sent} with id {xid} and error code {code}"));
        }
        Ok(())
    }

    async fn exchange(&mut self, request: &[u8]) -> Result<Vec<u8>> {
        let mut frame = Vec::with_capacity(4 + request.len());
        put_sized(&mut frame, request);
        self.stream.get_mut().write_all(&frame).await.during("sending to ZooKeeper")?;
        let length = self.stream.read_u32().await.during("reading from ZooKeeper")? as usize;
        if length > ANSWER_BYTES_MAX {
            return problem(format!("ZooKeeper sent {length} bytes, more than {ANSWER_BYTES_MAX}"));
        }
        let mut answer = vec![0u8; length];
        self.stream.read_exact(&mut answer).await.during("reading from ZooKeeper")?;
        Ok(answer)
    }
}
