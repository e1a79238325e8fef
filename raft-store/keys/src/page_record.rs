//! Lease pages, which pack the expiries of many keys of one drone or client into one row.

use crate::limits::{LEASES_PER_PAGE_MAX, PAGE_ID_BYTES_MAX};
use bincode::de::Decoder;
use bincode::de::read::Reader;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use compact_str::CompactString;
use holdfast_tables::appended_field;
use holdfast_types::FencingToken;

appended_field!(LeasePage, indexed_at_ms: Option<u64>);

/// A row of `lease_pages`: the data needed to renew some of the keys of one [`crate::Renewer`].
///
/// A renewer renews all its keys of one ttl at once. With a row per key, that would dominate the cost of a
/// large cluster. So a key's first renewal moves its expiry here, if the page has room, until the key is
/// freed. While the key is a member of a [round](crate::Round), its renewals do not write the page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct LeasePage {
    /// Sorted by id; at most [`LEASES_PER_PAGE_MAX`]. An empty page remains until it is swept.
    pub leases: Vec<PagedLease>,
    /// The time under which the index `page_expiry` lists this page, or `None` if indexed at format level 1.
    /// The entry then cannot be moved to an earlier time, so the page accepts only keys with the default ttl.
    pub indexed_at_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PagedLease {
    /// The id of the backend that holds the key, or the name of a lock.
    pub id: PagedId,
    pub token: FencingToken,
    /// The key's own expiry. Renewing its whole round may extend it: see [`crate::Rounds::expiry_of`].
    pub expires_at_ms: u64,
    pub renewable: Renewable,
}

/// Caches whether a key may be renewed. The first two variants must stay encoded like `false` and `true`, so
/// that pages which store this field as a `bool` can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Renewable {
    /// Not cached: the next renewal must read the records of the backend and the key.
    NeedsCheck,
    /// Renewable for the cluster's default ttl.
    Yes,
    /// Renewable for the key's own ttl, in milliseconds.
    For(u64),
    /// Renewable together with the other keys in the [`crate::Round`] of this ttl. `None` is the default ttl.
    InRound(Option<u64>),
}

impl Renewable {
    /// Returns the state of a key that may be renewed on its own, outside a renewal round: for `own_ttl_ms`
    /// if that is set, and otherwise for the cluster's default ttl.
    pub(crate) fn granted(own_ttl_ms: Option<u64>) -> Self {
        own_ttl_ms.map_or(Self::Yes, Self::For)
    }
}

impl PagedLease {
    pub fn is_in_round(&self) -> bool {
        matches!(self.renewable, Renewable::InRound(_))
    }
}

impl LeasePage {
    /// The `page_expiry` time of a page that sweeps skip, since all its keys expire with a renewal round.
    pub const NEVER: u64 = u64::MAX;

    /// Returns the earliest expiry among the page's keys that are not in a renewal round.
    pub fn due_at_ms(&self) -> u64 {
        let alone = self.leases.iter().filter(|lease| !lease.is_in_round());
        alone.map(|lease| lease.expires_at_ms).min().unwrap_or(Self::NEVER)
    }

    pub(crate) fn has_room_for(&self, id: &str) -> bool {
        let bytes: usize = self.leases.iter().map(|lease| lease.id.0.len()).sum();
        self.leases.len() < LEASES_PER_PAGE_MAX && bytes + id.len() <= PAGE_ID_BYTES_MAX
    }

    /// Returns the position of lease `id`, or as `Err` the position at which to insert it.
    pub fn find(&self, id: &str) -> Result<usize, usize> {
        self.leases.binary_search_by(|lease| lease.id.as_str().cmp(id))
    }
}

/// An id that is stored like a `String`. Generated ids fit inline, saving dozens of allocations per page.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PagedId(CompactString);

impl PagedId {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for PagedId {
    fn from(id: &str) -> Self {
        Self(id.into())
    }
}

impl Encode for PagedId {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.as_str().encode(encoder)
    }
}

/// Decodes the id in place. Needs a reader over a byte slice, which [`holdfast_tables::codec`] always uses.
impl<C> Decode<C> for PagedId {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let length = usize::decode(decoder)?;
        decoder.claim_bytes_read(length)?;
        let bytes =
            decoder.reader().peek_read(length).ok_or(DecodeError::UnexpectedEnd { additional: length })?;
        let id = str::from_utf8(bytes).map_err(|inner| DecodeError::Utf8 { inner })?.into();
        decoder.reader().consume(length);
        Ok(id)
    }
}

bincode::impl_borrow_decode!(PagedId);

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_tables::codec::{read_body, write_version};

    #[test]
    fn an_id_is_stored_and_refused_like_a_string() {
        for text in ["", "ba-1", &"ä".repeat(200)] {
            let (mut of_id, mut of_text) = (Vec::new(), Vec::new());
            write_version(1, &PagedId::from(text), &mut of_id);
            write_version(1, &text, &mut of_text);
            assert_eq!(of_id, of_text);
            assert_eq!(read_body(&of_id[1..]).unwrap(), (PagedId::from(text), 0));
        }
        for damaged in [&[2, b'a'][..], &[1, 0xff], &[253, 255, 255, 255, 255, 255, 255, 255, 255]] {
            assert!(read_body::<PagedId>(damaged).is_err());
        }
    }
}
