//! Sends [probes](crate::election::probe) on dedicated connections, so that they block no other traffic.

use crate::raft::types::Member;
use crate::transport::client::{Connection, connect};
use crate::transport::endpoint::Endpoint;
use crate::transport::frames::rpc_frame;
use crate::transport::wire::{Mode, Request};
use futures::{SinkExt, StreamExt};
use holdfast_tables::codec::encode;
use holdfast_tls::tcp;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

/// Probes are padded to fill a packet up to this size: enough for jumbo frames, but not loopback's 64 KiB.
const SEGMENT_BYTES_MAX: usize = 16 << 10;

/// The pool of idle probe connections, by member id.
#[derive(Default)]
pub struct Probes(Mutex<BTreeMap<u64, (Member, Connection)>>);

impl Probes {
    /// Sends a probe of at least `bytes`, and returns the response time. Cancelling resets the connection.
    pub async fn send(
        &self,
        endpoint: &Endpoint,
        target: u64,
        node: Member,
        bytes: usize,
    ) -> Option<Duration> {
        let idle = {
            let mut idle = self.0.lock();
            idle.retain(|id, _| !endpoint.membership.is_gone(*id));
            idle.remove(&target).filter(|(to, _)| *to == node)
        };
        let mut connection = match idle {
            Some((_, connection)) => connection,
            None => connect(endpoint, target, &node, Mode::Rpc).await.ok()?,
        };
        let socket = connection.frames.get_ref().socket();
        // Reset on close, so that the kernel does not keep sending an abandoned probe. Best effort.
        let _ = socket.set_zero_linger();
        let segment = tcp::info(socket.as_raw_fd()).tcpi_snd_mss as usize;
        let request = Request::Probe(vec![0; bytes.max(segment.min(SEGMENT_BYTES_MAX))]);
        // One request is in flight at a time, so its id does not matter.
        let frame = rpc_frame(0, &encode(&request));
        let began = Instant::now();
        connection.frames.send(frame).await.ok()?;
        connection.frames.next().await?.ok()?;
        let took = began.elapsed();
        self.0.lock().insert(target, (node, connection));
        Some(took)
    }
}
