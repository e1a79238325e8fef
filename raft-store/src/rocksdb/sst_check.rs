//! Checks the metadata of a table file: footer, index, filter and properties.
//!
//! Reading every row checks only the data blocks. RocksDB ignores a corrupt filter, and its errors about
//! other blocks name the database but not the file. This module names the file.
//!
//! The format (RocksDB's `table/format.cc`, footer versions 6 and 7): a file ends with a 53-byte footer.
//! Before it is the *metaindex* block, which gives the offset and size of every other metadata block. Each
//! block is followed by a compression byte and a four-byte checksum, which also depends on the offset. Later
//! formats are skipped, since they have their own checksums.

use crate::system::files::damage;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

const FOOTER_BYTES: usize = 53;
/// The size of the compression byte and checksum that follow each block.
const TRAILER_BYTES: usize = 5;
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
const EXTENDED_MAGIC: [u8; 4] = [0x3e, 0, 0x7a, 0];
const XXH3: u8 = 4;
const VERSIONS: std::ops::RangeInclusive<u32> = 6..=7;
/// The factor by which a block's last byte is mixed into its checksum.
const LAST_BYTE_FACTOR: u32 = 0x6b90_83d9;
/// Masks the flags in a block's last four bytes. The other bits count the block's restart points.
const RESTARTS_FLAGS: u32 = 0xf000_0000;
/// The largest metadata block that is read. It fits the index or filter of a table of many GiB.
const BLOCK_BYTES_MAX: u64 = 1 << 30;
/// Limits on how many metadata blocks a table file lists (usually about five), and on their names' length. A
/// corrupt file could otherwise take quadratic time, through shared name prefixes or overlapping blocks.
const BLOCKS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 256;

fn checksum(content: &[u8], last_byte: u8) -> u32 {
    (xxh3_64(content) as u32) ^ u32::from(last_byte).wrapping_mul(LAST_BYTE_FACTOR)
}

fn offset_salt(base: u32, offset: u64) -> u32 {
    base ^ (offset as u32).wrapping_add((offset >> 32) as u32)
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Parses a metaindex into the name, offset and size of each block.
pub fn listed(block: &[u8]) -> Option<Vec<(String, u64, u64)>> {
    let restarts = word(block, block.len().checked_sub(4)?)? & !RESTARTS_FLAGS;
    let rows_end = block.len().checked_sub(4 + 4 * restarts as usize)?;
    let mut rows = block.get(..rows_end)?;
    let mut found = Vec::new();
    let mut key = Vec::<u8>::new();
    while !rows.is_empty() {
        let shared = varint(&mut rows)?;
        let own = varint(&mut rows)?;
        let value = varint(&mut rows)?;
        key.truncate(usize::try_from(shared).ok()?);
        let own = usize::try_from(own).ok()?;
        let value = usize::try_from(value).ok()?;
        key.extend_from_slice(rows.get(..own)?);
        if found.len() == BLOCKS_MAX || key.len() > NAME_BYTES_MAX {
            return None;
        }
        let mut handle = rows.get(own..own.checked_add(value)?)?;
        rows = rows.get(own + value..)?;
        let extent = (varint(&mut handle)?, varint(&mut handle)?);
        found.push((String::from_utf8_lossy(&key).into_owned(), extent.0, extent.1));
    }
    Some(found)
}

struct Table<'a> {
    path: &'a Path,
    file: File,
    footer_at: u64,
    /// A per-file value that RocksDB mixes into each block's checksum, together with the block's offset.
    base: u32,
}

impl Table<'_> {
    /// Reads a block, and fails if its checksum does not match.
    fn block(&self, name: &str, offset: u64, size: u64) -> io::Result<Vec<u8>> {
        let end = offset.checked_add(size).and_then(|end| end.checked_add(TRAILER_BYTES as u64));
        if size > BLOCK_BYTES_MAX || end.is_none_or(|end| end > self.footer_at) {
            let what = format!("its {name} can't be at offset {offset} with {size} bytes");
            return Err(damage(self.path, what));
        }
        let mut content = vec![0; size as usize + TRAILER_BYTES];
        self.file.read_exact_at(&mut content, offset)?;
        let trailer = content.split_off(size as usize);
        let found = checksum(&content, trailer[0]).wrapping_add(offset_salt(self.base, offset));
        if word(&trailer, 1) != Some(found) {
            let what = format!("the checksum of its {name} at offset {offset} does not match");
            return Err(damage(self.path, what));
        }
        Ok(content)
    }
}

/// Checks the metadata of a table file. An `InvalidData` error names the file and the corrupt block.
pub fn check_table(path: &Path) -> io::Result<()> {
    let damaged = |what: &str| damage(path, what);
    let file = File::open(path)?;
    let footer_at = file.metadata()?.len().checked_sub(FOOTER_BYTES as u64);
    let Some(footer_at) = footer_at else { return Err(damaged("it is too short for a table")) };
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, footer_at)?;
    let word_at = |at: usize| word(&footer, at).unwrap_or_default();
    let magic = u64::from(word_at(45)) | u64::from(word_at(49)) << 32;
    if magic != MAGIC {
        return Err(damaged("it does not end as a table does"));
    }
    if !VERSIONS.contains(&word_at(41)) {
        return Ok(());
    }
    let stored = word_at(5);
    let base = word_at(9);
    let metaindex_bytes = u64::from(word_at(13));
    let mut without = footer;
    without[5..9].fill(0);
    let last = without[FOOTER_BYTES - 1];
    let rest = &without[..FOOTER_BYTES - 1];
    let found = checksum(rest, last).wrapping_add(offset_salt(base, footer_at));
    if footer[0] != XXH3 || footer[1..5] != EXTENDED_MAGIC || found != stored {
        return Err(damaged("the checksum of its footer does not match"));
    }
    let table = Table { path, file, footer_at, base };
    let metaindex_at = footer_at.checked_sub(metaindex_bytes + TRAILER_BYTES as u64);
    let Some(metaindex_at) = metaindex_at else {
        return Err(damaged("its metaindex would begin before the file"));
    };
    let metaindex = table.block("metaindex", metaindex_at, metaindex_bytes)?;
    let Some(blocks) = listed(&metaindex) else { return Err(damaged("its metaindex can't be read")) };
    for (name, offset, size) in blocks {
        table.block(&name, offset, size)?;
    }
    Ok(())
}

/// Returns an error message for each corrupt table file in `dir`.
pub fn damaged_tables(dir: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let tables = entries.flatten().map(|e| e.path()).filter(|p| p.extension().is_some_and(|e| e == "sst"));
    let mut tables: Vec<PathBuf> = tables.collect();
    tables.sort();
    tables.iter().filter_map(|table| Some(check_table(table).err()?.to_string())).collect()
}

/// Formats RocksDB's `error`, which names only the database, with any corrupt table files in `dir`.
pub fn with_damaged_tables(dir: &Path, error: &rocksdb::Error) -> String {
    let damaged = damaged_tables(dir);
    if damaged.is_empty() {
        format!("{}: {error}", dir.display())
    } else {
        format!("{} ({}: {error})", damaged.join("; "), dir.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rocksdb::{BlockBasedOptions, DB, Options};
    use std::fs;

    fn table(dir: &Path, rows: u32) -> PathBuf {
        let mut options = Options::default();
        options.create_if_missing(true);
        let mut blocks = BlockBasedOptions::default();
        blocks.set_bloom_filter(10.0, false);
        options.set_block_based_table_factory(&blocks);
        let db = DB::open(&options, dir).unwrap();
        for i in 0..rows {
            db.put(i.to_be_bytes(), [7; 20]).unwrap();
        }
        db.flush().unwrap();
        let file = db.live_files().unwrap().remove(0);
        dir.join(file.name.trim_start_matches('/'))
    }

    #[test]
    fn a_metaindex_with_too_many_blocks_or_a_long_name_is_refused() {
        // Each row keeps up to 16,383 bytes of the name before it, and appends to that.
        let metaindex = |rows: usize, appended: u8| {
            let row = [&[0xff, 0x7f, appended, 2][..], &vec![b'x'; appended.into()], &[0, 0]].concat();
            listed(&[row.repeat(rows), vec![0; 4]].concat())
        };
        assert_eq!(metaindex(BLOCKS_MAX, 1).unwrap().len(), BLOCKS_MAX);
        assert_eq!(metaindex(BLOCKS_MAX + 1, 1), None);
        assert_eq!(metaindex(3, 100), None);
    }

    #[test]
    fn a_table_is_whole_and_every_flipped_bit_of_its_description_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = table(&dir.path().join("db"), 300);
        check_table(&path).unwrap();
        let content = fs::read(&path).unwrap();
        let mut in_description = 0;
        let mut first = content.len();
        for at in 0..content.len() {
            let mut flipped = content.clone();
            flipped[at] ^= 1 << (at % 8);
            let copy = dir.path().join("copy.sst");
            fs::write(&copy, flipped).unwrap();
            match check_table(&copy) {
                Err(error) => {
                    assert!(error.to_string().contains("copy.sst is damaged"), "{at}: {error}");
                    in_description += 1;
                    first = first.min(at);
                }
                // The format of another version; RocksDB itself compares the footer's checksum then.
                Ok(()) => {
                    assert!(at < first || at >= content.len() - 12, "{at} of {first}..{}", content.len())
                }
            }
        }
        // Filter, index, properties, metaindex, footer: all of it, from the end of the rows on.
        assert!(in_description >= content.len() - first - 4, "{in_description} of {}", content.len() - first);
        assert!(first > 0 && content.len() - first > 1_000, "{first} of {}", content.len());
    }

    #[test]
    fn every_flipped_bit_of_a_table_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("db");
        let path = table(&db, 40);
        let content = fs::read(&path).unwrap();
        for at in 0..content.len() {
            let mut flipped = content.clone();
            flipped[at] ^= 0x10;
            fs::write(&path, flipped).unwrap();
            let rows = || -> Result<(), rocksdb::Error> {
                let db = DB::open_for_read_only(&Options::default(), &db, false)?;
                db.iterator(rocksdb::IteratorMode::Start).try_for_each(|row| row.map(drop))
            };
            assert!(check_table(&path).is_err() || rows().is_err(), "byte {at} of {}", content.len());
        }
    }

    #[test]
    fn what_is_no_table_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for content in [&b""[..], &[0; 52], &[0; 53], &[0xff; 4_000]] {
            let path = dir.path().join("000009.sst");
            fs::write(&path, content).unwrap();
            assert!(check_table(&path).unwrap_err().to_string().contains("000009.sst is damaged"));
            assert_eq!(damaged_tables(dir.path()).len(), 1);
        }
    }
}
