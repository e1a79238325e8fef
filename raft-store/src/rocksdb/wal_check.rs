//! Checks RocksDB's files before opening them, because RocksDB tolerates more damage than a Raft member may.
//!
//! RocksDB treats a corrupt length that points past the end of the file as a torn write, skips a header of
//! zeroes, starts an empty database if `CURRENT` is missing, and ignores a missing write-ahead log. Each of
//! these can silently drop acknowledged data. So the files in its log format (write-ahead logs, `MANIFEST`)
//! are read here first. A file is one of:
//!
//! - *whole*: every record is intact;
//! - *torn*: a power loss interrupted the last, unacknowledged write, which is truncated with a warning;
//! - *damaged*: anything else. The replica refuses to start, and names the file and the offset.
//!
//! A torn write is a last record that is partly missing: the file ends early, or a page that never reached
//! the disk reads as zeroes. A complete record with a wrong checksum is damaged, as is one with a wrong
//! length (a shorter length matches the checksum). This requires that every write but the last is synced,
//! which the log ensures. A file that a lying disk has cut at a record's end *after* its sync appears whole.
//!
//! In a manifest, intact records can follow a lost page, because RocksDB appends several under one sync
//! (`ProcessManifestWrites`). They include at most one atomic flush, whose records count down to 0.
//!
//! The format (RocksDB, `db/log_format.h`): blocks of 32 KiB; in them fragments of a masked CRC-32C over type and payload,
//! a length of two bytes, and a type (whole, first, middle, last); up to six bytes at the end of a block are unused.

use crate::system::files::damage;
use holdfast_types::if_there;
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

const BLOCK: usize = 32 * 1024;
const HEADER: usize = 7;
/// The page size. A lost page reads as zeroes up to a multiple of it.
const PAGE: usize = 4096;
/// The shortest run of zeroes that counts as a lost page rather than as data.
const ZEROES_MIN: usize = 16;

/// Most bytes that RocksDB adds to a manifest under one sync, besides an atomic flush.
const MANIFEST_GROUP_BYTES_MAX: usize = 2 * PAGE;
/// Most bytes that one sync adds to a manifest during an atomic flush. That is more, since the flush records
/// the first and the last key of each new table file.
const MANIFEST_FLUSH_BYTES_MAX: usize = 2 * BLOCK;
/// `kInAtomicGroup` as a varint. Each record of an atomic flush ends with it and the number of records left.
const ATOMIC_GROUP_TAG: [u8; 2] = [0xac, 0x02];

const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// RocksDB's type codes of metadata records: user-defined timestamps, and the predecessor of a WAL.
const DESCRIPTIONS: [u8; 2] = [10, 130];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    Whole,
    /// The last write, which begins at this offset, is incomplete.
    Torn(usize),
}

/// Whether every write to the write-ahead log but the last is known to be synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wal {
    /// Writes are synced, so any corruption stops the replica.
    Synced,
    /// Writes may be unsynced. The intact part is used, and the Raft log replays the rest.
    Unsynced,
}

pub fn masked_crc(mut crc: u32, bytes: &[u8]) -> u32 {
    crc = crc32c::crc32c_append(crc, bytes);
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Returns the type and end offset of the fragment at `at`, if it is intact.
fn fragment(content: &[u8], at: usize) -> Option<(u8, usize)> {
    let header = content.get(at..at + HEADER)?;
    let crc = u32::from_le_bytes(header[..4].try_into().ok()?);
    let len = usize::from(u16::from_le_bytes([header[4], header[5]]));
    let end = at + HEADER + len;
    let block_end = (at / BLOCK + 1) * BLOCK;
    if end > block_end || end > content.len() || (header[6] == 0 && len == 0) {
        return None;
    }
    (masked_crc(0, &content[at + 6..end]) == crc).then_some((header[6], end))
}

/// Returns the first offset from `at` at which a fragment can begin, skipping a block's padding.
fn next(at: usize) -> usize {
    let left = BLOCK - at % BLOCK;
    if left < HEADER { at + left } else { at }
}

pub fn examine(content: &[u8]) -> Result<Found, String> {
    let mut at = 0;
    // The start of the current record, while its last fragment is still to come.
    let mut open: Option<usize> = None;
    while at < content.len() {
        at = next(at);
        if at >= content.len() {
            break;
        }
        let Some((kind, end)) = fragment(content, at) else {
            return broken(content, at, open.unwrap_or(at));
        };
        match (kind, open) {
            (FULL, None) => {}
            (FIRST, None) => open = Some(at),
            (MIDDLE, Some(_)) => {}
            (LAST, Some(_)) => open = None,
            (kind, None) if DESCRIPTIONS.contains(&kind) => {}
            (kind, _) => return Err(format!("a fragment of type {kind} does not fit there (offset {at})")),
        }
        at = end;
    }
    Ok(open.map_or(Found::Whole, Found::Torn))
}

/// Classifies the broken fragment at `at`, of the record that begins at `record`, as torn or damaged.
fn broken(content: &[u8], at: usize, record: usize) -> Result<Found, String> {
    let block_end = (at / BLOCK + 1) * BLOCK;
    // Look for a later record. Each write is synced before the next begins, so if there is one, the broken
    // record was once complete on disk, and is damaged rather than torn.
    let mut block = block_end;
    while block < content.len() {
        let mut inside = block;
        while let Some((kind, end)) = fragment(content, inside) {
            if kind != MIDDLE && kind != LAST {
                return Err(format!(
                    "what begins at offset {record} can't be read, and more follows at {inside}"
                ));
            }
            inside = next(end);
            if inside >= block + BLOCK {
                break;
            }
        }
        block += BLOCK;
    }
    let rest = &content[at..];
    let Some(header) = rest.get(..HEADER) else { return Ok(Found::Torn(record)) };
    let len = usize::from(u16::from_le_bytes([header[4], header[5]]));
    if at + HEADER + len <= block_end
        && let Some((FULL | FIRST, _)) = fragment(content, next(at + HEADER + len))
    {
        return Err(format!("the checksum of the record at offset {record} does not match"));
    }
    // Zeroes up to the end of a page or of the file indicate a page that was never written.
    let lost_page = (at / PAGE..content.len().div_ceil(PAGE)).any(|page| {
        let end = ((page + 1) * PAGE).min(content.len());
        let zeroes = content[at.max(page * PAGE)..end].iter().rev().take_while(|byte| **byte == 0).count();
        zeroes >= ZEROES_MIN.min(end - at)
    });
    let lost_page = lost_page || is_last_page_lost(content, at);
    let short = at + HEADER + len > content.len();
    if !lost_page && (!short || at + HEADER + len > block_end) {
        return Err(format!("the checksum of the record at offset {record} does not match"));
    }
    // If the checksum matches at another length, the length field is corrupt. No write was interrupted.
    let crc = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    let payload = &rest[HEADER..rest.len().min(block_end - at)];
    let mut running = crc32c::crc32c(&header[6..]);
    for len in 0..=payload.len() {
        if masked_crc(running, &[]) == crc && header[6] != 0 {
            return Err(format!("the length of the record at offset {record} is wrong; {len} would fit"));
        }
        running = crc32c::crc32c_append(running, payload.get(len..=len).unwrap_or_default());
    }
    Ok(Found::Torn(record))
}

/// Returns whether the file's last 4 KiB page never reached the disk: it is all zeroes, and no single flipped
/// bit explains the bad fragment at `at`. This catches a last page shorter than [`ZEROES_MIN`].
fn is_last_page_lost(content: &[u8], at: usize) -> bool {
    let last_page = (content.len() - 1) / PAGE * PAGE;
    let block = at / BLOCK * BLOCK;
    if last_page <= at || last_page >= block + BLOCK || content[last_page..].iter().any(|byte| *byte != 0) {
        return false;
    }
    flipped_bit(content, at, at..content.len()).is_none()
}

/// Finds a single bit flip in `range` that repairs the fragment at `at`: the byte's offset and correct value.
fn flipped_bit(content: &[u8], at: usize, range: Range<usize>) -> Option<(usize, u8)> {
    let block = at / BLOCK * BLOCK;
    let mut trial = content[block..content.len().min(block + BLOCK)].to_vec();
    let mut flips = range.flat_map(|byte| (0..8).map(move |bit| (byte, content[byte] ^ (1 << bit))));
    flips.find(|&(byte, value)| {
        trial[byte - block] = value;
        let is_whole = fragment(&trial, at - block).is_some();
        trial[byte - block] = content[byte];
        is_whole
    })
}

fn first_broken(content: &[u8]) -> Option<usize> {
    let mut at = 0;
    while let Some((_, end)) = fragment(content, at) {
        at = next(end);
    }
    (at < content.len()).then_some(at)
}

/// Returns the end of the fragment at `at` according to its header, capped at its block and the file.
fn stated_end(content: &[u8], at: usize) -> usize {
    let len = content.get(at + 4..at + 6).map_or(0, |len| u16::from_le_bytes([len[0], len[1]]));
    (at + HEADER + usize::from(len)).min((at / BLOCK + 1) * BLOCK).min(content.len())
}

/// Returns the pages of the fragment at `at` that appear lost: all zeroes from the start of the fragment, or
/// of the page, to the end of the page.
fn lost_pages(content: &[u8], at: usize) -> impl Iterator<Item = Range<usize>> {
    (at / PAGE..stated_end(content, at).div_ceil(PAGE))
        .map(move |page| at.max(page * PAGE)..((page + 1) * PAGE).min(content.len()))
        .filter(|range| content[range.clone()].iter().all(|byte| *byte == 0))
}

/// Looks for one bit which, if set, makes the first bad fragment's checksum match. Searches only runs of
/// zeroes that are too short to count as an unwritten page. Returns the byte's offset and correct value.
fn lost_bit(content: &[u8]) -> Option<(usize, u8)> {
    let at = first_broken(content)?;
    lost_pages(content, at)
        .filter(|page| page.len() < ZEROES_MIN)
        .find_map(|page| flipped_bit(content, at, page))
}

/// Repairs `file` where setting one bit in a short run of zeroes makes a fragment's checksum match. Whether
/// the bit flipped or its page never reached the disk, the checksum shows what was written.
fn restore_lost_bits(file: &Path) -> io::Result<()> {
    let mut content = fs::read(file)?;
    while let Some((at, value)) = lost_bit(&content) {
        tracing::warn!(file = %file.display(), at, "a write was torn by a crash; its checksum restores the missing bit");
        let writable = OpenOptions::new().write(true).open(file)?;
        writable.write_all_at(&[value], at as u64)?;
        writable.sync_all()?;
        content[at] = value;
    }
    Ok(())
}

/// Like [`examine`], but allows intact records after a lost page if they can all belong to the last sync.
fn examine_manifest(content: &[u8]) -> Result<Found, String> {
    let Some(at) = first_broken(content) else { return examine(content) };
    let record = match examine(&content[..at])? {
        Found::Torn(record) => record,
        Found::Whole => at,
    };
    let whole_at = |start: usize| {
        let begins_record = matches!(*content.get(start + HEADER - 1)?, FULL | FIRST);
        if begins_record { fragment(content, start).map(|(_, end)| &content[start..end]) } else { None }
    };
    let later: Vec<&[u8]> = (at..content.len()).filter_map(whole_at).collect();
    if later.is_empty() {
        return examine(content);
    }
    let is_lost = lost_pages(content, at).any(|page| {
        page.len() >= ZEROES_MIN || flipped_bit(content, at, at..stated_end(content, at)).is_none()
    });
    if is_lost && is_one_sync(&content[..record], &later, content.len() - record) {
        return Ok(Found::Torn(record));
    }
    Err(format!("the record at offset {record} can't be read, and more follows"))
}

/// Returns whether the last `bytes` of a manifest can all have been written under a single sync. `before` is
/// the content that precedes those bytes, and `records` are the intact records among them.
fn is_one_sync(before: &[u8], records: &[&[u8]], bytes: usize) -> bool {
    let remaining = |record: &[u8]| {
        record.split_last().filter(|(_, rest)| rest.ends_with(&ATOMIC_GROUP_TAG)).map(|(count, _)| *count)
    };
    let begun = remaining(before).filter(|count| *count > 0);
    let countdown: Vec<u8> = begun.into_iter().chain(records.iter().copied().filter_map(remaining)).collect();
    let other_bytes: usize = records.iter().filter(|it| remaining(it).is_none()).map(|it| it.len()).sum();
    let bytes_max = if countdown.is_empty() { MANIFEST_GROUP_BYTES_MAX } else { MANIFEST_FLUSH_BYTES_MAX };
    countdown.is_sorted_by(|earlier, later| earlier > later)
        && other_bytes <= MANIFEST_GROUP_BYTES_MAX
        && bytes <= bytes_max
}

/// How [`check`] handles a file that ends within a record.
#[derive(PartialEq)]
enum TornEnd {
    Truncate,
    Refuse,
}

fn check(file: &Path, examine: fn(&[u8]) -> Result<Found, String>, torn_end: TornEnd) -> io::Result<()> {
    let content = fs::read(file)?;
    match examine(&content).map_err(|what| damage(file, what))? {
        Found::Whole => Ok(()),
        Found::Torn(at) if torn_end == TornEnd::Truncate => {
            let lost = content.len() - at;
            tracing::warn!(file = %file.display(), at, bytes = lost, "the last write was torn by a crash; it is cut off");
            let writable = OpenOptions::new().write(true).open(file)?;
            writable.set_len(at as u64)?;
            writable.sync_all()
        }
        Found::Torn(at) => Err(damage(file, format!("it ends within the record at offset {at}"))),
    }
}

/// Returns an error if a checkpoint's manifest is corrupt. RocksDB itself would treat a wrong length as the
/// manifest's end, and blame other files.
pub fn damaged_manifest(dir: &Path) -> Option<io::Error> {
    let named = fs::read_to_string(dir.join("CURRENT")).ok()?;
    check(&dir.join(named.trim_end()), examine_manifest, TornEnd::Refuse)
        .err()
        .filter(|it| it.kind() == io::ErrorKind::InvalidData)
}

/// Checks the database in `dir`, if one exists, for corruption that RocksDB would miss on opening it.
pub fn check_db(dir: &Path, wal: Wal) -> io::Result<()> {
    let mut wals = Vec::new();
    let (mut tables, mut manifests) = (false, false);
    let Some(entries) = if_there(fs::read_dir(dir))? else { return Ok(()) };
    for entry in entries {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        if let Some(number) = name.strip_suffix(".log").and_then(|number| number.parse::<u64>().ok()) {
            wals.push((number, dir.join(&*name)));
        }
        tables |= name.ends_with(".sst");
        manifests |= name.starts_with("MANIFEST-");
    }
    wals.sort();
    let current = dir.join("CURRENT");
    let manifest = match fs::read_to_string(&current) {
        Ok(text) => text,
        // `CURRENT` names the manifest. It may be missing only without data, as after an aborted first start.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return if tables || !wals.is_empty() {
                Err(damage(&current, "it is missing, though the database is there"))
            } else {
                Ok(())
            };
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(damage(&current, "it is not text"));
        }
        Err(error) => return Err(error),
    };
    let named = manifest.strip_suffix('\n').filter(|name| {
        name.strip_prefix("MANIFEST-").is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
    });
    let Some(named) = named else {
        return Err(damage(&current, format!("it holds {manifest:?}, not the name of a manifest")));
    };
    let manifest = dir.join(named);
    if !manifest.try_exists()? {
        let also = if manifests { ", though there are others" } else { "" };
        return Err(damage(&manifest, format!("it is missing{also}; CURRENT names it")));
    }
    restore_lost_bits(&manifest)?;
    check(&manifest, examine_manifest, TornEnd::Truncate)?;
    if wals.is_empty()
        && named.trim_start_matches("MANIFEST-").parse::<u64>().is_ok_and(|n| n > FIRST_MANIFEST)
    {
        return Err(damage(&dir.join("*.log"), "there is no write-ahead log; every open database has one"));
    }
    if wal == Wal::Synced {
        wals.last().map_or(Ok(()), |(_, file)| restore_lost_bits(file))?;
        let newest = wals.len().saturating_sub(1);
        for (at, (_, file)) in wals.iter().enumerate() {
            check(file, examine, if at == newest { TornEnd::Truncate } else { TornEnd::Refuse })?;
        }
    }
    Ok(())
}

/// The number of a new database's first manifest, which precedes its first write-ahead log.
const FIRST_MANIFEST: u64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes records as RocksDB does.
    fn write(records: &[Vec<u8>]) -> Vec<u8> {
        let mut out = Vec::new();
        for record in records {
            let mut rest = &record[..];
            let mut begin = true;
            loop {
                let left = BLOCK - out.len() % BLOCK;
                if left < HEADER {
                    out.resize(out.len() + left, 0);
                    continue;
                }
                let take = rest.len().min(left - HEADER);
                let end = take == rest.len();
                let kind = match (begin, end) {
                    (true, true) => FULL,
                    (true, false) => FIRST,
                    (false, false) => MIDDLE,
                    (false, true) => LAST,
                };
                let mut body = vec![kind];
                body.extend(&rest[..take]);
                out.extend(masked_crc(0, &body).to_le_bytes());
                out.extend(u16::try_from(take).unwrap().to_le_bytes());
                out.extend(body);
                rest = &rest[take..];
                begin = false;
                if end {
                    break;
                }
            }
        }
        out
    }

    fn records() -> Vec<Vec<u8>> {
        let noise = |len: usize, seed: usize| {
            (0..len).map(|i| u8::try_from((i * 31 + seed * 7 + i / 251) % 255).unwrap() + 1).collect()
        };
        vec![noise(100, 1), noise(70_000, 2), noise(0, 3), noise(9_000, 4), noise(50, 5)]
    }

    #[test]
    fn what_was_written_whole_is_whole() {
        assert_eq!(examine(&[]), Ok(Found::Whole));
        assert_eq!(examine(&write(&records())), Ok(Found::Whole));
    }

    #[test]
    fn a_file_cut_anywhere_in_its_last_record_is_torn_at_its_beginning() {
        let mut all = records();
        all.push(vec![9; 40_000]);
        let before = write(&all[..all.len() - 1]).len();
        let content = write(&all);
        for end in (before + 1..content.len()).step_by(97) {
            assert_eq!(examine(&content[..end]), Ok(Found::Torn(before)), "cut at {end}");
        }
        assert_eq!(examine(&content[..before]), Ok(Found::Whole));
    }

    #[test]
    fn a_group_of_a_manifest_may_lose_its_first_page_but_no_bit() {
        let synced = BLOCK - 250;
        let manifest =
            |group: usize| write(&[vec![vec![9; synced - HEADER]], vec![vec![9; 100]; group]].concat());
        let lose_page = |mut content: Vec<u8>| {
            content[synced..BLOCK].fill(0);
            examine_manifest(&content)
        };
        assert_eq!(lose_page(manifest(5)), Ok(Found::Torn(synced)));
        assert!(lose_page(manifest(200)).is_err(), "so much is not one write");
        let mut content = manifest(5);
        content[BLOCK - ZEROES_MIN..BLOCK].fill(0);
        assert!(examine_manifest(&content).is_err(), "no lost page leaves so few zeroes");
        for at in synced..BLOCK + 200 {
            let mut content = manifest(5);
            content[at] ^= 4;
            assert!(examine_manifest(&content).is_err(), "at {at}");
        }
    }

    /// The records of an atomic flush, each of 96 bytes with its header.
    fn flush(tables: u8) -> Vec<Vec<u8>> {
        (0..tables).rev().map(|left| [&[9; 86][..], &ATOMIC_GROUP_TAG, &[left]].concat()).collect()
    }

    /// What is left of a manifest once its database has been checked.
    fn recovered(content: &[u8]) -> io::Result<Vec<u8>> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("MANIFEST-000001");
        fs::write(dir.path().join("CURRENT"), "MANIFEST-000001\n").unwrap();
        fs::write(&file, content).unwrap();
        check_db(dir.path(), Wal::Unsynced).and_then(|()| fs::read(file))
    }

    #[test]
    fn a_lost_last_page_of_a_manifest_that_had_a_single_bit_is_restored() {
        let mut written = write(&[vec![vec![9; 3 * PAGE - 95 - HEADER]], flush(3)].concat());
        written.truncate(3 * PAGE + 1);
        let mut left = written.clone();
        left[3 * PAGE] = 0;
        assert!(recovered(&left).unwrap() == written);
    }

    #[test]
    fn any_pages_of_the_last_flush_may_be_lost_wherever_it_begins() {
        for synced in [PAGE, BLOCK - PAGE, BLOCK].into_iter().flat_map(|end| end - 100..=end) {
            let written = write(&[vec![vec![9; synced - HEADER]], flush(90)].concat());
            for records in [1, 2, 90] {
                let size = write(&[&[vec![9; synced - HEADER]], &flush(90)[..records]].concat()).len();
                let pages = synced / PAGE..size.div_ceil(PAGE);
                for lost in 1..1 << pages.len() {
                    let mut left = written[..size].to_vec();
                    for page in pages.clone().filter(|page| (lost >> (page - pages.start)) & 1 == 1) {
                        left[synced.max(page * PAGE)..size.min((page + 1) * PAGE)].fill(0);
                    }
                    while let Some((at, value)) = lost_bit(&left) {
                        left[at] = value;
                    }
                    let kept = match examine_manifest(&left) {
                        Ok(Found::Torn(at)) => at,
                        Ok(Found::Whole) => size,
                        Err(what) => panic!("{synced}..{size} without the pages {lost:b}: {what}"),
                    };
                    assert!(kept >= synced && left[..kept] == written[..kept], "{synced}..{size}, {lost:b}");
                }
            }
        }
    }

    #[test]
    fn a_lost_page_of_a_manifest_is_damage_if_a_later_flush_follows() {
        let mut content = write(&[flush(90), flush(3)].concat());
        content[PAGE..2 * PAGE].fill(0);
        assert!(recovered(&content).is_err());
    }

    #[test]
    fn rocksdb_counts_the_records_of_an_atomic_flush_down() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_atomic_flush(true);
        let db = rocksdb::DB::open_cf(&options, dir.path(), ["a", "b"]).unwrap();
        let [a, b] = ["a", "b"].map(|name| db.cf_handle(name).unwrap());
        db.put_cf(&a, "k", "v").unwrap();
        db.put_cf(&b, "k", "v").unwrap();
        db.flush_cfs_opt(&[&a, &b], &rocksdb::FlushOptions::default()).unwrap();
        let named = fs::read_to_string(dir.path().join("CURRENT")).unwrap();
        let content = fs::read(dir.path().join(named.trim_end())).unwrap();
        let ends = std::iter::successors(fragment(&content, 0), |(_, end)| fragment(&content, *end));
        let tagged = ends.filter(|(_, end)| content[..end - 1].ends_with(&ATOMIC_GROUP_TAG));
        let countdown: Vec<u8> = tagged.map(|(_, end)| content[end - 1]).collect();
        assert!(countdown.ends_with(&[1, 0]), "{countdown:?}");
    }

    #[test]
    fn pages_that_never_reached_the_disk_are_torn_not_damaged() {
        let mut all = records();
        all.push(vec![9; 40_000]);
        let before = write(&all[..all.len() - 1]).len();
        let content = write(&all);
        for page in before.div_ceil(PAGE)..content.len() / PAGE {
            let mut lost = content.clone();
            lost[page * PAGE..(page + 1) * PAGE].fill(0);
            assert_eq!(examine(&lost), Ok(Found::Torn(before)), "page {page}");
        }
        let mut all_lost = content.clone();
        all_lost[before..].fill(0);
        assert_eq!(examine(&all_lost), Ok(Found::Torn(before)));
    }

    #[test]
    fn a_last_page_of_a_few_bytes_may_be_lost_but_no_bit_before_it() {
        let before = 3 * PAGE - 95;
        for beyond in [1, 5, ZEROES_MIN - 1] {
            let ending_in = |byte: u8| {
                write(&[vec![9; before - HEADER], [vec![9; 95 - HEADER], vec![byte; beyond]].concat()])
            };
            let mut lost = ending_in(9);
            lost[3 * PAGE..].fill(0);
            assert_eq!(examine(&lost), Ok(Found::Torn(before)), "{beyond} bytes");
            for at in before..3 * PAGE {
                let mut flipped = ending_in(0);
                flipped[at] ^= 2;
                assert!(examine(&flipped).is_err(), "{beyond} bytes, at {at}");
            }
        }
    }

    #[test]
    fn every_flipped_bit_is_damage() {
        let content = write(&records());
        let last = write(&records()[..4]).len();
        // Every bit of the last record and of the headers of some others, and one bit of many other bytes.
        let every = (last..content.len()).chain(0..8).flat_map(|at| (0..8).map(move |bit| (at, bit)));
        for (at, bit) in every.chain((0..last).step_by(13).map(|at| (at, at % 8))) {
            let mut flipped = content.clone();
            flipped[at] ^= 1 << bit;
            let block_trailer = BLOCK - at % BLOCK < HEADER && fragment(&content, next(at)).is_some();
            let found = examine(&flipped);
            assert!(found.is_err() || block_trailer, "byte {at} bit {bit}: {found:?}");
        }
    }

    #[test]
    fn a_lost_page_in_the_middle_is_damage() {
        let content = write(&records());
        let mut lost = content.clone();
        lost[PAGE..2 * PAGE].fill(0);
        assert!(examine(&lost).is_err());
        // Even a whole block of zeroes, which RocksDB would skip.
        let mut lost = content;
        lost[BLOCK..2 * BLOCK].fill(0);
        assert!(examine(&lost).is_err());
    }

    #[test]
    fn a_database_without_its_current_file_or_its_write_ahead_log_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        check_db(&path, Wal::Synced).unwrap();
        for i in 0..3_u8 {
            let db = rocksdb::DB::open(&options, &path).unwrap();
            db.put([i], [i]).unwrap();
            drop(db);
            check_db(&path, Wal::Synced).unwrap();
        }
        let name = |wanted: &dyn Fn(&str) -> bool| {
            let mut names =
                fs::read_dir(&path).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap());
            names.find(|name| wanted(name)).unwrap()
        };
        for wanted in
            ["CURRENT".to_owned(), name(&|n| n.starts_with("MANIFEST")), name(&|n| n.ends_with(".log"))]
        {
            let (from, to) = (path.join(&wanted), dir.path().join("away"));
            fs::rename(&from, &to).unwrap();
            let error = check_db(&path, Wal::Synced).unwrap_err().to_string();
            assert!(error.contains(&wanted) || error.contains("*.log"), "{wanted}: {error}");
            fs::rename(&to, &from).unwrap();
        }
        fs::write(path.join("CURRENT"), "MANIFEST-00000x\n").unwrap();
        assert!(check_db(&path, Wal::Synced).unwrap_err().to_string().contains("CURRENT"));
    }

    #[test]
    fn a_manifest_with_a_wrong_length_is_named() {
        let (dir, mut content) = (tempfile::tempdir().unwrap(), write(&[vec![1; 100], vec![2; 100]]));
        let file = dir.path().join("MANIFEST-000013");
        fs::write(dir.path().join("CURRENT"), "MANIFEST-000013\n").unwrap();
        fs::write(&file, &content).unwrap();
        assert!(damaged_manifest(dir.path()).is_none());
        content[5] ^= 0x10;
        fs::write(&file, &content).unwrap();
        assert!(damaged_manifest(dir.path()).unwrap().to_string().contains("MANIFEST-000013 is damaged"));
    }

    #[test]
    fn a_torn_end_is_cut_off_and_the_file_is_whole_then() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("000004.log");
        let content = write(&records());
        fs::write(&file, &content[..content.len() - 1]).unwrap();
        assert!(check(&file, examine, TornEnd::Refuse).is_err());
        check(&file, examine, TornEnd::Truncate).unwrap();
        assert_eq!(examine(&fs::read(&file).unwrap()), Ok(Found::Whole));
        assert_eq!(fs::read(&file).unwrap(), write(&records()[..4]));
    }
}
