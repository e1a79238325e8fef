//! The simplest database: a file for each row in `HOLDFAST_FILES_DIR`, whose content follows from the row's number.
//!
//! A request for `/add/NUMBER` writes a row durably, and one for `/crash` exits.

use parking_lot::Mutex;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

/// Each request has a thread of its own, and all rows are written under the same temporary name.
static WRITING: Mutex<()> = Mutex::new(());

/// Returns a row's bytes, which cannot be compressed and share no block with another row.
///
/// Every request checks all rows, even a readiness probe, so this must be fast. `rand`'s generic code would be
/// compiled into this unoptimised crate, whereas `blake3` is optimised.
fn content(row: u64, row_bytes: usize) -> Vec<u8> {
    let mut content = vec![0; row_bytes];
    blake3::Hasher::new().update(&row.to_le_bytes()).finalize_xof().fill(&mut content);
    content
}

/// Carries out the request and returns the rows, in order. A row with the wrong content is listed as 0, which no test writes.
pub fn serve(path: &str, row_bytes: usize) -> Vec<u64> {
    let dir = std::env::var("HOLDFAST_FILES_DIR").expect("HOLDFAST_FILES_DIR");
    let dir = Path::new(&dir);
    if path == "/crash" {
        std::process::exit(1);
    }
    if let Some(row) = path.strip_prefix("/add/").and_then(|row| row.parse().ok()) {
        let _writing = WRITING.lock();
        let mut file = File::create(dir.join("next")).expect("a file in the key's directory");
        file.write_all(&content(row, row_bytes)).and_then(|()| file.sync_all()).expect("writing a row");
        fs::rename(dir.join("next"), dir.join(format!("row-{row}"))).expect("naming a row");
    }
    let read = |entry: fs::DirEntry| {
        let row = entry.file_name().to_str()?.strip_prefix("row-")?.parse().ok()?;
        Some(if fs::read(entry.path()).is_ok_and(|found| found == content(row, row_bytes)) { row } else { 0 })
    };
    let mut rows: Vec<u64> =
        fs::read_dir(dir).expect("the key's directory").flatten().filter_map(read).collect();
    rows.sort_unstable();
    rows
}
