//! Pages of keys and of files whose names begin with a prefix.
//!
//! Both tables are ordered by namespace and then by name, so each namespace has at most one run of matches. A search in all
//! namespaces therefore makes short scans, and after each one skips to that run, or from its end to the next namespace.

use holdfast_api::KeyConfig;
use holdfast_api::files_record::FilesRecord;
use holdfast_keys::{KeyReads, NamedKey};
use holdfast_state::files::FileReads;
use holdfast_tables::{ReadState, StateError, View, row_keys};
use holdfast_types::KeyName;

/// Maximum table scans for one page of a prefix search. The next page continues from its cursor.
const SCANS_MAX: usize = 250;
const ROWS_PER_SCAN: usize = 40;
/// The `limit` to pass to [`View::keys`], which reads up to ten rows per key, to scan [`ROWS_PER_SCAN`] rows.
const KEYS_PER_SCAN: usize = ROWS_PER_SCAN / 10;

/// A position in a listing, as a key's namespace and name.
pub type Position = (String, String);
pub type Page<T> = (Vec<T>, Option<Position>);

/// Returns the start and end of the rows to scan, from `cursor` on, for names with `prefix` in `namespace`.
pub fn row_range(
    cursor: Option<String>,
    namespace: Option<&str>,
    prefix: &str,
) -> (Vec<u8>, Option<Vec<u8>>) {
    let start = cursor.unwrap_or_default().into_bytes();
    let Some(namespace) = namespace else { return (start, None) };
    let first = row_keys::pair(namespace, prefix);
    // The byte 0xff never occurs in UTF-8, so this bound is above every name with the prefix.
    let end = [first.as_slice(), &[0xff]].concat();
    (start.clamp(first, end.clone()), Some(end))
}

/// Advances the scan cursor `name` as far as it can without passing any name that begins with `prefix`.
fn skip(name: &str, prefix: &str) -> String {
    if name.starts_with(prefix) {
        return name.to_owned();
    }
    let mut target = String::new();
    if name < prefix {
        // Seek to just below the prefix, because the cursor is exclusive.
        target.push_str(prefix);
        let Some(below) = target.pop().and_then(|last| ('\0'..last).next_back()) else {
            return name.to_owned();
        };
        target.push(below);
    }
    target.push(char::MAX);
    target.max(name.to_owned())
}

/// Runs one scan of [`View::keys`], skipping names after `cursor` that cannot match `prefix`.
pub fn keys_after<R: ReadState>(
    view: &View<R>,
    namespace: Option<&str>,
    prefix: &str,
    cursor: Option<&Position>,
    limit: usize,
) -> Result<Page<NamedKey>, StateError> {
    let from = cursor.map(|(namespace, name)| (namespace.as_str(), skip(name, prefix)));
    view.keys(namespace, prefix, from.as_ref().map(|(namespace, name)| KeyName { namespace, name }), limit)
}

/// Returns a page of keys across namespaces, and its log index. `read` wraps [`keys_after`].
///
/// A page must show the state at one index, so it ends early if an entry is applied between two scans.
pub fn keys_page(
    read: impl Fn(Option<&Position>, usize) -> Result<(Page<NamedKey>, u64), StateError>,
    cursor: Option<&Position>,
    limit: usize,
) -> Result<(Page<NamedKey>, u64), StateError> {
    let ((mut found, mut next), index) = read(cursor, limit)?;
    for _ in 0..SCANS_MAX {
        if next.is_none() || found.len() >= limit {
            break;
        }
        let ((more, after), seen) = read(next.as_ref(), KEYS_PER_SCAN.min(limit - found.len()))?;
        if seen != index {
            break;
        }
        found.extend(more);
        next = after;
    }
    Ok(((found, next), index))
}

/// Returns a page of files records from row `start` to `end`, and the position of the next page.
pub fn files_page<R: ReadState>(
    view: &View<R>,
    mut start: Vec<u8>,
    end: Option<&[u8]>,
    prefix: &str,
    limit: usize,
) -> Result<Page<(KeyConfig, FilesRecord)>, StateError> {
    let rows_max = if end.is_none() && !prefix.is_empty() { ROWS_PER_SCAN } else { limit };
    let (mut found, mut next) = (Vec::new(), None);
    for _ in 0..SCANS_MAX {
        next = None;
        for (read, (key, record)) in view.files_from(&start, end, rows_max + 1)?.into_iter().enumerate() {
            if read == rows_max || found.len() == limit {
                next = Some((key.namespace, key.name));
                break;
            }
            if key.name.starts_with(prefix) {
                found.push((key, record));
            }
        }
        match &next {
            Some((namespace, name)) if found.len() < limit => {
                start = row_keys::pair(namespace, &skip(name, prefix));
            }
            _ => break,
        }
    }
    Ok((found, next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_keys::{KeyHolder, KeyRecord};
    use holdfast_tables::codec::encode;
    use holdfast_tables::{MemState, Row, Table, Writes};
    use holdfast_types::FencingToken;
    use std::cell::Cell;

    /// A state that counts the rows of its scans.
    struct CountedRows {
        state: MemState,
        rows: Cell<usize>,
    }

    impl ReadState for CountedRows {
        fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
            self.state.get(table, key)
        }

        fn scan(
            &self,
            table: Table,
            start: &[u8],
            end: Option<&[u8]>,
            limit: usize,
        ) -> Result<Vec<Row>, StateError> {
            let rows = self.state.scan(table, start, end, limit)?;
            self.rows.set(self.rows.get() + rows.len());
            Ok(rows)
        }
    }

    /// 2,000 numbered names and some unusual ones in each of four namespaces, in order.
    fn positions() -> Vec<Position> {
        let unusual = ["k", "é", "\u{d7ff}", "\u{e000}", "\u{10ffff}", "\u{10ffff}a", "j\u{10ffff}a"];
        let mut all = Vec::new();
        for namespace in ["", "a", "a b", "b"] {
            let names = (0..2_000).map(|number| format!("k{number:04}")).chain(unusual.map(str::to_owned));
            all.extend(names.map(|name| (namespace.to_owned(), name)));
        }
        all.sort();
        all
    }

    /// Each of [`positions`] is held and has files.
    fn state() -> View<CountedRows> {
        let key = KeyRecord {
            tag: String::new(),
            holder: KeyHolder::Program { name: "p".into(), expiry_ms: 1 },
            token: FencingToken(9),
            allow_renew: true,
            acquired_at_ms: 0,
            expires_at_ms: 1,
            indexed_at_ms: 1,
            claim: None,
            client: None,
            is_managed: false,
            is_stopped: false,
        };
        let mut writes = Writes::new();
        for (namespace, name) in positions() {
            let row = row_keys::pair(&namespace, &name);
            writes.insert((Table::Keys, row.clone()), Some(encode(&key)));
            writes.insert((Table::Files, row), Some(encode(&FilesRecord::default())));
        }
        let mut state = MemState::default();
        state.commit(writes);
        View(CountedRows { state, rows: Cell::new(0) })
    }

    /// The keys of all pages. With `is_busy` an entry is applied before every scan.
    fn all_keys(view: &View<CountedRows>, prefix: &str, limit: usize, is_busy: bool) -> Vec<Position> {
        let (mut all, mut cursor, applied) = (Vec::new(), None::<Position>, Cell::new(0_u64));
        loop {
            let first_seen = applied.get() + u64::from(is_busy);
            let page = keys_page(
                |from, limit| {
                    applied.set(applied.get() + u64::from(is_busy));
                    let (mut rows, next) = keys_after(view, None, prefix, from, limit)?;
                    rows.iter_mut().for_each(|key| key.record.token = FencingToken(applied.get()));
                    Ok(((rows, next), applied.get()))
                },
                cursor.as_ref(),
                limit,
            );
            let ((rows, next), index) = page.unwrap();
            assert!(rows.len() <= limit && index == first_seen);
            assert!(rows.iter().all(|key| key.record.token == FencingToken(index)), "a page shows one index");
            all.extend(rows.into_iter().map(|key| (key.namespace, key.name)));
            if next.is_none() {
                return all;
            }
            cursor = next;
        }
    }

    fn all_files(view: &View<CountedRows>, prefix: &str, limit: usize) -> Vec<Position> {
        let (mut all, mut start) = (Vec::new(), Vec::new());
        loop {
            let (rows, next) = files_page(view, start, None, prefix, limit).unwrap();
            assert!(rows.len() <= limit);
            all.extend(rows.into_iter().map(|(key, _)| (key.namespace, key.name)));
            let Some((namespace, name)) = next else { return all };
            start = row_keys::pair(&namespace, &name);
        }
    }

    #[test]
    fn a_search_finds_every_match_once_and_in_order() {
        let view = state();
        for prefix in ["a", "j", "k", "k0", "k100", "k1999", "z", "é", "\u{e000}", "\u{10ffff}"] {
            let mut expected = positions();
            expected.retain(|(_, name)| name.starts_with(prefix));
            for limit in [1, 7, 1_000] {
                assert!(all_keys(&view, prefix, limit, false) == expected, "{prefix:?}, {limit}");
                assert!(all_keys(&view, prefix, limit, true) == expected, "{prefix:?}, {limit}, busy");
                assert!(all_files(&view, prefix, limit) == expected, "{prefix:?}, {limit}, files");
            }
        }
    }

    #[test]
    fn a_search_reads_few_rows_of_each_namespace() {
        let view = state();
        assert_eq!(all_keys(&view, "k1000", 10, false).len(), 4);
        let of_keys = view.0.rows.take();
        assert_eq!(all_files(&view, "k1000", 10).len(), 4);
        let of_files = view.0.rows.take();
        assert!(of_keys.max(of_files) < 800, "{of_keys} and {of_files} rows of more than 8,000");
        let listed = all_keys(&view, "k", 1_000, false).len();
        let read = view.0.rows.take();
        assert!(read < 2 * listed, "{read} rows for {listed} keys");
    }
}
