//! Adapts the size of a command's input and output messages to the link's speed.

use holdfast_api::bulk::PAYLOAD_BYTES_MAX;
use holdfast_api::exec::CHUNK_BYTES_MAX;
use std::time::Duration;

/// Target transfer time of one message between caller and drone. It is short because requests time out after
/// 9 s, and the output of other commands queues behind the message.
const MESSAGE_TIME: Duration = Duration::from_millis(500);
/// Maximum growth factor from one message to the next, since a short burst says little about a link.
const GROWTH_MAX: usize = 8;
/// The payload budget that all commands of a backend share, in each direction.
const BACKEND_BYTES_MAX: usize = 4 * PAYLOAD_BYTES_MAX;

/// Returns one command's payload limit when `commands` exec commands share a backend's byte budget.
pub(super) fn share_bytes(commands: usize) -> usize {
    (BACKEND_BYTES_MAX / commands.max(1)).min(PAYLOAD_BYTES_MAX)
}

/// Returns the size of the next payload, given the size of the last one and how long it took to transfer.
pub(super) fn next_bytes(last_bytes: usize, took: Duration, share_bytes: usize) -> usize {
    let in_time = (last_bytes as f64 * MESSAGE_TIME.div_duration_f64(took)) as usize;
    in_time.min(GROWTH_MAX * last_bytes).min(share_bytes).max(CHUNK_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_fit_the_link_and_the_share() {
        let settled = |bytes_per_second: f64, commands: usize| {
            (0..3).fold(CHUNK_BYTES_MAX, |bytes, _| {
                let took = Duration::from_secs_f64(bytes as f64 / bytes_per_second);
                next_bytes(bytes, took, share_bytes(commands))
            })
        };
        assert_eq!(settled(8_192.0, 1), CHUNK_BYTES_MAX);
        assert_eq!(settled(262_144.0, 1), 131_072);
        assert_eq!(settled(f64::INFINITY, 1), PAYLOAD_BYTES_MAX);
        assert_eq!(settled(1e9, 64), PAYLOAD_BYTES_MAX / 16);
    }
}
