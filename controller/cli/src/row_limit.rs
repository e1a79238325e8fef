//! The flag `--limit` of all listings.

use clap::Args;

/// Rows that a listing shows unless `--limit` says otherwise.
const ROWS_DEFAULT: usize = 1_000;

#[derive(Debug, Args)]
pub(crate) struct Limit {
    /// Most rows to show
    #[arg(long = "limit", value_name = "ROWS", default_value_t = ROWS_DEFAULT)]
    pub(crate) rows: usize,
}
