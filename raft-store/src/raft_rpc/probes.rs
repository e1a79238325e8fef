//! Carries [probes](crate::election::probe). Each member gets a connection for them alone, so a probe that is stuck holds up
//! nothing else.

use crate::raft::types::Member;
use crate::transport::client::{Connection, connect};
use crate::transport::endpoint::Endpoint;
use crate::transport::frames::tcp_info;
use crate::transport::wire::{Mode, Request};
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use holdfast_tables::codec::encode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

/// A probe fills a packet up to this size, which covers jumbo frames but not the loopback device's 64 KiB.
const SEGMENT_BYTES_MAX: usize = 16 << 10;

/// The connections on which no probe is in flight.
#[derive(Default)]
pub struct Probes(Mutex<BTreeMap<u64, (Member, Connection)>>);

impl Probes {
    /// See [`Elector::probe`](crate::election::run::Elector::probe). Dropping the future resets the connection.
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
        // Otherwise the kernel would keep sending an abandoned probe. A failure only costs that bandwidth.
        let _ = socket.set_zero_linger();
        let segment = tcp_info(socket.as_raw_fd()).map_or(0, |info| info.tcpi_snd_mss as usize);
        let request = Request::Probe(vec![0; bytes.max(segment.min(SEGMENT_BYTES_MAX))]);
        // One request is in flight at a time, so its id does not matter.
        let frame = [&[0_u8; 8][..], &encode(&request)].concat();
        let began = Instant::now();
        connection.frames.send(Bytes::from(frame)).await.ok()?;
        connection.frames.next().await?.ok()?;
        let took = began.elapsed();
        self.0.lock().insert(target, (node, connection));
        Some(took)
    }
}
