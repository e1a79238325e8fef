use crate::common::error::CliError;
use crate::common::output::{Cell, Out, table};
use clap::Args;
use futures::{Stream, StreamExt, TryStreamExt};
use holdfast_api::http::BackendInfo;
use holdfast_api::limits::LIST_LIMIT_MAX;
use holdfast_client::{BackendQuery, Client, ClientError};
use serde::Serialize;
use std::cmp::Reverse;

const ROWS_DEFAULT: usize = 1_000;

#[derive(Debug, Args)]
pub(crate) struct Limit {
    /// Maximum number of rows to show
    #[arg(long = "limit", value_name = "ROWS", default_value_t = ROWS_DEFAULT)]
    pub(crate) rows: usize,
}

/// Returns the page size for showing `limit` rows. One extra row reveals whether more exist.
pub(crate) fn page_rows(limit: usize) -> Option<usize> {
    Some(limit.saturating_add(1).min(LIST_LIMIT_MAX))
}

/// Returns the first `limit` rows, and prints a remark if there are more.
pub(crate) async fn collect<T>(
    rows: impl Stream<Item = Result<T, ClientError>>,
    limit: usize,
    out: &Out,
) -> Result<Vec<T>, CliError> {
    let mut rows: Vec<T> = rows.take(limit.saturating_add(1)).try_collect().await?;
    if rows.len() > limit {
        rows.truncate(limit);
        out.note(&format!("only the first {limit} are shown; raise --limit to see more"));
    }
    Ok(rows)
}

/// Returns the backends newest first. It reads all pages, because the controllers sort them by id.
pub(crate) async fn newest_backends(
    client: &Client,
    query: BackendQuery,
) -> Result<Vec<BackendInfo>, ClientError> {
    let mut backends: Vec<BackendInfo> = client.list_backends(query).try_collect().await?;
    backends.sort_by_key(|backend| Reverse(backend.fencing_token));
    Ok(backends)
}

/// Prints rows as JSON or as a table. `none` is printed instead of an empty table.
pub(crate) fn print<T: Serialize>(
    rows: &[T],
    out: &Out,
    none: &str,
    cells: impl Fn(&T) -> Vec<Cell>,
) -> Result<(), CliError> {
    if out.json {
        out.json(&rows)
    } else if rows.is_empty() {
        out.text(none)
    } else {
        out.text(&table(rows.iter().map(cells)))
    }
}
