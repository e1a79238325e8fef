use super::args::ListOrder;
use super::text;
use crate::common::{Cell, CliError, Out, listing, table};
use futures::TryStreamExt;
use holdfast_api::files::{FilesInfo, FilesState};
use holdfast_client::{Client, KeyFilter};
use indicatif::HumanBytes;
use std::cmp::Reverse;
use std::collections::BTreeMap;

fn bytes(info: &FilesInfo) -> u64 {
    info.head.map_or(0, |head| head.bytes)
}

/// Returns the key's table row plus a FILES column, since a disk can run out of inodes as well as bytes.
fn row_with_count(info: &FilesInfo) -> Vec<Cell> {
    let mut row = text::row(info);
    let at = row.iter().position(|cell| matches!(cell, Cell::Right("SIZE", _))).unwrap_or(row.len());
    row.insert(at, Cell::Right("FILES", info.head.map_or(0, |head| head.files).to_string()));
    row
}

/// Formats the `limit` largest of `totals`, which holds the number of keys and their bytes by namespace.
fn totals_table(totals: BTreeMap<String, (u64, u64)>, limit: usize) -> String {
    let mut totals = Vec::from_iter(totals);
    totals.sort_by_key(|(_, (_, bytes))| Reverse(*bytes));
    table(totals.into_iter().take(limit).map(|(namespace, (keys, bytes))| {
        vec![
            Cell::Maybe("NAMESPACE", namespace),
            Cell::Right("KEYS", keys.to_string()),
            Cell::Right("TOTAL SIZE", HumanBytes(bytes).to_string()),
        ]
    }))
}

/// Lists keys with files. Controllers sort only by name, so sorting by size reads all pages, and adds totals.
pub(super) async fn run(
    client: &Client,
    mut filter: KeyFilter,
    order: ListOrder,
    limit: usize,
    out: &Out,
) -> Result<(), CliError> {
    let none = "no keys have files";
    if order == ListOrder::Name {
        filter.page_rows = listing::page_rows(limit);
        let files = listing::collect(client.list_files(filter), limit, out).await?;
        return listing::print(&files, out, none, text::row);
    }
    let mut pages = std::pin::pin!(client.list_files(filter));
    let mut totals = BTreeMap::<String, (u64, u64)>::new();
    let mut largest = BTreeMap::new();
    let mut count = 0_usize;
    while let Some(info) = pages.try_next().await? {
        if info.state != FilesState::Deleted {
            let (keys, all_bytes) = totals.entry(info.namespace.clone()).or_default();
            *keys += 1;
            *all_bytes += bytes(&info);
        }
        largest.insert((Reverse(bytes(&info)), count), info);
        count += 1;
        if count > limit {
            largest.pop_last();
        }
    }
    if count > limit {
        out.note(&format!("only the largest {limit} keys are shown; raise --limit to see more"));
    }
    listing::print(&largest.into_values().collect::<Vec<_>>(), out, none, row_with_count)?;
    if out.json || totals.is_empty() {
        return Ok(());
    }
    out.text(&format!("\n{}", totals_table(totals, limit)))
}
