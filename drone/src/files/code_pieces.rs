//! Reassembles objects of a template's code from the pieces that a controller relays. Does no IO.

use holdfast_agent::files::{Failure, Result};
use holdfast_api::code::{CODE_OBJECT_BYTES_MAX, ObjectPiece};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Limit on partly received objects, of up to [`CODE_OBJECT_BYTES_MAX`] each. The stalest is evicted first.
const OBJECTS_MAX: usize = 24;
/// An object counts as abandoned if no piece of it has arrived for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(120);

/// The bytes received so far and the time of the last piece, by transfer id.
#[derive(Default)]
pub(super) struct PartialObjects(HashMap<u64, (Vec<u8>, Instant)>);

impl PartialObjects {
    /// Appends `piece`, and returns the whole object if it is complete.
    pub(super) fn add(&mut self, piece: &ObjectPiece, now: Instant) -> Result<Option<Vec<u8>>> {
        let mut data = self.0.remove(&piece.transfer).map(|(data, _)| data).unwrap_or_default();
        if piece.offset != data.len() as u64 {
            return Err(Failure::NotYet("the drone no longer has the beginning of the object; try again"));
        }
        data.extend_from_slice(&piece.data);
        if !(data.len() as u64..=CODE_OBJECT_BYTES_MAX as u64).contains(&piece.size) {
            return Err(Failure::Other(format!("the object's size cannot be {} bytes", piece.size)));
        }
        if data.len() as u64 == piece.size {
            return Ok(Some(data));
        }
        if self.0.len() >= OBJECTS_MAX
            && let Some((&stalest, _)) = self.0.iter().min_by_key(|(_, (_, at))| *at)
        {
            self.0.remove(&stalest);
        }
        self.0.insert(piece.transfer, (data, now));
        Ok(None)
    }

    pub(super) fn drop_abandoned(&mut self, now: Instant) {
        self.0.retain(|_, (_, at)| now.duration_since(*at) < ABANDONED_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(transfer: u64, offset: u64, data: &str) -> ObjectPiece {
        ObjectPiece { transfer, template: "a".into(), object: "o".into(), size: 4, offset, data: data.into() }
    }

    #[test]
    fn an_object_is_whole_or_fails_and_abandoned_ones_block_no_other() {
        let mut objects = PartialObjects::default();
        let start = Instant::now();
        for transfer in 0..=OBJECTS_MAX as u64 {
            let now = start + Duration::from_millis(transfer);
            assert_eq!(objects.add(&piece(transfer, 0, "ab"), now).unwrap(), None);
        }
        assert_eq!(objects.add(&piece(1, 2, "cd"), start).unwrap().unwrap(), b"abcd");
        for wrong in [piece(0, 2, "cd"), piece(2, 3, "d"), piece(3, 2, "cde")] {
            objects.add(&wrong, start).unwrap_err();
        }
        objects.drop_abandoned(start + 2 * ABANDONED_AFTER);
        assert!(objects.0.is_empty());
    }
}
