//! Connections between controllers, which lose, delay and repeat whole frames.

use crate::world::{Outage, World};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const BUFFER_BYTES: usize = 1 << 20;

/// The delay of each arrival of one message. A lost message has none.
pub fn arrivals(world: &World) -> Vec<Duration> {
    let prompt = world.up_to_ms(10);
    match world.has(Outage::BadNetwork).then(|| world.below(20)) {
        Some(0) => vec![],
        Some(1 | 2) => vec![world.up_to_ms(4_000)],
        Some(3 | 4) => vec![prompt, world.up_to_ms(8_000)],
        _ => vec![prompt],
    }
}

/// Returns the ends of the client and of the server. The client sends nothing once it is `killed`.
pub fn connect(
    world: &Arc<World>,
    from: u64,
    to: u64,
    killed: CancellationToken,
) -> (DuplexStream, DuplexStream) {
    let (client, near) = duplex(BUFFER_BYTES);
    let (server, far) = duplex(BUFFER_BYTES);
    let (from_client, to_client) = split(near);
    let (from_server, to_server) = split(far);
    tokio::spawn(relay(world.clone(), Outage::Cut { from, to }, from_client, to_server, killed));
    tokio::spawn(relay(
        world.clone(),
        Outage::Cut { from: to, to: from },
        from_server,
        to_client,
        CancellationToken::new(),
    ));
    (client, server)
}

async fn read_frame(from: &mut ReadHalf<DuplexStream>) -> io::Result<Vec<u8>> {
    let mut header = [0; 16];
    from.read_exact(&mut header).await?;
    let length = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().unwrap()) as usize;
    let mut rest = vec![0; length(8) + length(12)];
    from.read_exact(&mut rest).await?;
    Ok([&header[..], &rest].concat())
}

/// Frames that are under way arrive even after their sender has crashed.
async fn relay(
    world: Arc<World>,
    cut: Outage,
    from: ReadHalf<DuplexStream>,
    mut to: WriteHalf<DuplexStream>,
    killed: CancellationToken,
) {
    let frames = futures::stream::unfold(from, |mut from| async move {
        read_frame(&mut from).await.ok().map(|frame| (frame, from))
    });
    let mut frames = std::pin::pin!(frames.take_until(killed.cancelled()).fuse());
    let mut under_way = FuturesUnordered::new();
    let travel = |delay, frame: Vec<u8>| async move {
        sleep(delay).await;
        frame
    };
    loop {
        tokio::select! {
            biased;
            Some(frame) = frames.next() => {
                under_way.extend(arrivals(&world).into_iter().map(|delay| travel(delay, frame.clone())));
            }
            Some(frame) = under_way.next() => {
                world.outlast(cut).await;
                let breaks = world.has(Outage::BadNetwork) && world.one_in(30);
                let sent = if breaks { &frame[..frame.len() / 2] } else { &frame };
                if to.write_all(sent).await.is_err() || breaks {
                    break;
                }
            }
            else => break,
        }
    }
    let _ = to.shutdown().await;
}
