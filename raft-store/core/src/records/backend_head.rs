//! The part of a backend's record that renewals read.

use super::Presence;
use bincode::BorrowDecode;

/// The first fields of a [`super::BackendRecord`], which are all that a renewal decodes. A new version of the record must begin
/// with them too.
#[derive(BorrowDecode)]
pub(crate) struct BackendHead<'a> {
    pub name: &'a str,
    pub namespace: &'a str,
    _tag: &'a [u8],
    _cluster: &'a [u8],
    pub drone_id: i32,
    pub presence: Presence,
}
