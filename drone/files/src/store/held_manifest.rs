//! Holds a small save in memory, so that the drone can send it in the same message that commits the save.
//!
//! Only a save that consists of its manifest alone is held back. A save with packs uploads its manifest too,
//! so that the next save can reuse those packs even if the backend ends before the commit.

use bytes::Bytes;
use parking_lot::Mutex;

/// Buffers one save's manifest instead of writing it to the store. See [`crate::KeyStore::holding`].
#[derive(Debug)]
pub struct HeldManifest(Mutex<Hold>);

#[derive(Debug)]
enum Hold {
    Open { bytes_max: usize },
    Filled(Vec<u8>),
    Closed,
}

impl HeldManifest {
    pub fn new(bytes_max: usize) -> Self {
        Self(Mutex::new(Hold::Open { bytes_max }))
    }

    /// Returns the manifest if it was buffered. The save exists only once the caller has sent it.
    pub fn take(&self) -> Option<Vec<u8>> {
        match std::mem::replace(&mut *self.0.lock(), Hold::Closed) {
            Hold::Filled(manifest) => Some(manifest),
            Hold::Open { .. } | Hold::Closed => None,
        }
    }

    pub(crate) fn note_pack(&self) {
        *self.0.lock() = Hold::Closed;
    }

    /// Buffers the manifest and returns its size. Returns `None` if it is too large or the save has packs.
    pub(crate) fn offer(&self, pieces: &[Bytes]) -> Option<usize> {
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        let mut hold = self.0.lock();
        if !matches!(*hold, Hold::Open { bytes_max } if bytes <= bytes_max) {
            return None;
        }
        *hold = Hold::Filled(pieces.concat());
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_manifest_without_packs_is_held() {
        let pieces = [Bytes::from_static(b"head"), Bytes::from_static(b"tail")];
        let [fits, too_small, with_pack] = [8, 7, 8].map(HeldManifest::new);
        with_pack.note_pack();
        assert_eq!((fits.offer(&pieces), fits.take()), (Some(8), Some(b"headtail".to_vec())));
        for held in [too_small, with_pack] {
            assert_eq!((held.offer(&pieces), held.take()), (None, None));
        }
    }
}
