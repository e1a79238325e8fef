//! Listings: their filters, and the stream over all their pages.

use crate::error::ClientError;
use futures::{Stream, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use std::collections::HashMap;

/// A filter for listing keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyFilter {
    /// Lists only this namespace; `Some("")` is the default namespace.
    pub namespace: Option<String>,
    /// Lists only names with this prefix.
    pub prefix: Option<String>,
    /// The page size. Defaults to the service's maximum for a stream, and to its default for a single page.
    pub page_rows: Option<usize>,
}

impl KeyFilter {
    pub(crate) fn fields(&self) -> Vec<(&'static str, Option<String>)> {
        vec![("namespace", self.namespace.clone()), ("prefix", self.prefix.clone())]
    }
}

/// A filter for listing backends. Start from the default, which lists all, and set its fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackendQuery {
    /// Lists only ids with this prefix.
    pub prefix: Option<String>,
    /// Lists only the backends of the key with this name.
    pub key: Option<String>,
    /// Lists only this namespace. With `key` it defaults to the access token's, or else the empty one.
    pub namespace: Option<String>,
    /// Lists only the backends that were started from this template.
    pub template: Option<String>,
    /// The page size. Defaults to the service's maximum for a stream, and to its default for a single page.
    pub page_rows: Option<usize>,
}

impl BackendQuery {
    pub(crate) fn fields(&self) -> Vec<(&'static str, Option<String>)> {
        let Self { prefix, key, namespace, template, .. } = self.clone();
        vec![("prefix", prefix), ("key", key), ("namespace", namespace), ("template", template)]
    }
}

/// A filter for listing drones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DroneFilter {
    /// Lists only the drones of this cluster.
    pub cluster: Option<String>,
    /// The page size. Defaults to the service's maximum for a stream, and to its default for a single page.
    pub page_rows: Option<usize>,
}

pub(crate) fn query(
    fields: impl IntoIterator<Item = (&'static str, Option<String>)>,
    page_rows: Option<usize>,
    cursor: Option<String>,
) -> Vec<(&'static str, String)> {
    fields
        .into_iter()
        .chain([("limit", page_rows.map(|n| n.to_string())), ("cursor", cursor)])
        .filter_map(|(name, value)| value.map(|value| (name, value)))
        .collect()
}

/// Parses a page into the rows in its `field`, and the cursor of the next page.
pub(crate) fn page<T: DeserializeOwned>(
    body: &[u8],
    field: &str,
) -> serde_json::Result<(Vec<T>, Option<String>)> {
    let fields: HashMap<String, &RawValue> = serde_json::from_slice(body)?;
    let text = |name| fields.get(name).map_or("null", |raw| raw.get());
    Ok((serde_json::from_str(text(field))?, serde_json::from_str(text("next_cursor"))?))
}

/// Streams all rows of a listing. `fetch` returns the page at a cursor, and the cursor of the next page.
pub(crate) fn rows<T, F, Fut>(fetch: F) -> impl Stream<Item = Result<T, ClientError>>
where
    F: Fn(Option<String>) -> Fut,
    Fut: Future<Output = Result<(Vec<T>, Option<String>), ClientError>>,
{
    // The unfold state holds the next page's cursor, or `None` after the last page.
    stream::try_unfold((fetch, Some(None::<String>)), |(fetch, at)| async move {
        let Some(cursor) = at else { return Ok(None) };
        let (rows, next) = fetch(cursor.clone()).await?;
        if next.is_some() && next == cursor {
            return Err(ClientError::BadResponse {
                url: "the listing".to_owned(),
                detail: "its next page is the same page again".to_owned(),
            });
        }
        let rows = stream::iter(rows.into_iter().map(Ok));
        Ok(Some((rows, (fetch, next.map(Some)))))
    })
    .try_flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_holds_only_the_filters_that_are_set() {
        let fields = [("namespace", Some(String::new())), ("prefix", None)];
        assert_eq!(query(fields, Some(5), None), [("namespace", String::new()), ("limit", "5".to_owned())]);
    }

    #[tokio::test]
    async fn a_listing_ends_with_its_last_page() {
        let fetch = |cursor: Option<String>| async move {
            Ok(match cursor.as_deref() {
                None => (vec![1, 2], Some("x".to_owned())),
                Some("x") => (vec![], Some("y".to_owned())),
                _ => (vec![3], None),
            })
        };
        assert_eq!(rows(fetch).try_collect::<Vec<_>>().await, Ok(vec![1, 2, 3]));
    }

    #[tokio::test]
    async fn a_page_that_leads_to_itself_is_an_error() {
        let fetch = |_| async { Ok((vec![1], Some("x".to_owned()))) };
        let walked = rows(fetch).try_collect::<Vec<_>>().await;
        assert!(matches!(walked, Err(ClientError::BadResponse { .. })), "{walked:?}");
    }
}
