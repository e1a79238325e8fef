//! Paging that several listings share: encrypted cursors, and filters that have no index.

use super::args::{bad_cursor, encode_cursor};
use crate::app::App;
use crate::error::Failure;
use crate::secrets::connection_token::{seal_position, unseal_position};
use holdfast_tables::StateError;

/// Maximum pages that [`filtered_page`] reads for one response.
const PAGES_READ_MAX: usize = 10;

/// Encrypts a listing's cursors if they may name a row that the caller cannot see.
#[derive(Clone, Copy)]
pub struct Cursors(Option<[u8; 32]>);

impl Cursors {
    pub async fn new(app: &App, are_sealed: bool) -> Result<Self, Failure> {
        Ok(Self(if are_sealed { Some(app.cluster().await?.token_secret) } else { None }))
    }

    /// Returns the position that a request's `cursor` names.
    pub fn position(&self, cursor: Option<String>) -> Result<Option<String>, Failure> {
        let Some(secret) = &self.0 else { return Ok(cursor) };
        cursor.map(|sealed| unseal_position(secret, &sealed).ok_or_else(bad_cursor)).transpose()
    }

    /// Returns the `next_cursor` of a page that ends at `position`.
    pub fn next_cursor(&self, mut position: Option<String>) -> Result<Option<String>, Failure> {
        if let (Some(secret), Some(position)) = (&self.0, &mut position) {
            *position = seal_position(secret, position).map_err(Failure::internal)?;
        }
        Ok(position.as_deref().map(encode_cursor))
    }
}

/// Returns up to `limit` rows after `cursor` that pass `keeps`, and the next cursor. `read` returns one
/// unfiltered page. Only a few of those are read, so the result can be short even if more rows follow.
pub fn filtered_page<T, C>(
    mut cursor: Option<C>,
    limit: usize,
    read: impl Fn(Option<&C>) -> Result<(Vec<T>, Option<C>), StateError>,
    keeps: impl Fn(&T) -> Result<bool, StateError>,
    position_of: impl Fn(&T) -> C,
) -> Result<(Vec<T>, Option<C>), StateError> {
    let mut found: Vec<T> = Vec::new();
    for _ in 0..PAGES_READ_MAX {
        let (rows, next) = read(cursor.as_ref())?;
        for row in rows {
            if !keeps(&row)? {
                continue;
            }
            if found.len() == limit {
                let last = found.last().map(position_of);
                return Ok((found, last));
            }
            found.push(row);
        }
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    Ok((found, cursor))
}
