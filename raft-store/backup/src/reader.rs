//! Reads a backup frame by frame and refuses a damaged one.

use crate::{
    FORMAT, FRAME_BYTES_MAX, FRAME_HEADER_BYTES, Header, KIND_HEADER, KIND_ROWS, KIND_TRAILER, MAGIC,
    ROW_HEADER_BYTES, Row, Trailer, format0,
};
use holdfast_tables::Table;
use holdfast_tables::codec::{check_level, decode};
use sha2::{Digest, Sha256};
use std::fmt::Display;
use std::io::{self, Read};

/// The size of [`MAGIC`] and the format number.
const BEGINNING_BYTES: usize = 12;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("reading failed: {0}")]
    Read(#[from] io::Error),
    #[error("this is not a Holdfast backup")]
    NotABackup,
    #[error("the backup has format {0}, this program reads format {FORMAT} only")]
    Format(u32),
    /// This program is too old to read the backup.
    #[error("{0}")]
    Newer(String),
    #[error("the backup is truncated: it ends at byte {at}, in the middle of {what}")]
    CutOff { at: u64, what: &'static str },
    #[error("the backup is damaged: the part at byte {at} {problem}")]
    Frame { at: u64, problem: String },
    /// Every frame is intact, but frames are missing, repeated or exchanged.
    #[error("the backup is damaged: its checksum (SHA-256) does not match its content")]
    Digest,
    #[error("the backup is damaged: {0} bytes or more follow its end")]
    TooLong(u64),
    /// A record does not decode, or records contradict each other.
    #[error("the backup is damaged: {0}")]
    Content(String),
}

impl BackupError {
    pub(crate) fn record(table: Table, problem: impl Display) -> Self {
        Self::Content(format!("a record of table {}: {problem}", table.name()))
    }
}

struct Frames<R> {
    source: R,
    at: u64,
    hash: Sha256,
}

/// Reads a backup from the start. Rows are verified only once [`Reader::next_rows`] has returned `None`.
pub struct Reader<R> {
    frames: Frames<R>,
    header: Header,
    rows: u64,
    last: Option<(Table, Vec<u8>)>,
    trailer: Option<Trailer>,
}

fn read_up_to(source: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    // Cap the capacity, so that a corrupt length does not allocate more memory than the file can fill.
    let mut bytes = Vec::with_capacity(length.min(1 << 20));
    source.take(length as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn table(number: u8) -> Option<Table> {
    Table::ALL.into_iter().find(|table| *table as u8 == number)
}

impl<R: Read> Frames<R> {
    /// Reads exactly `length` bytes. `what` names them if the backup is truncated.
    fn read(&mut self, length: usize, what: &'static str) -> Result<Vec<u8>, BackupError> {
        let bytes = read_up_to(&mut self.source, length)?;
        self.at += bytes.len() as u64;
        if bytes.len() < length {
            return Err(BackupError::CutOff { at: self.at, what });
        }
        Ok(bytes)
    }

    fn next(&mut self, what: &'static str) -> Result<Vec<u8>, BackupError> {
        let begins = self.at;
        let head = self.read(FRAME_HEADER_BYTES, what)?;
        let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        if length == 0 || length > FRAME_BYTES_MAX {
            return Err(BackupError::Frame { at: begins, problem: format!("claims to have {length} bytes") });
        }
        let payload = self.read(length, what)?;
        if crc32fast::hash(&payload) != u32::from_le_bytes([head[4], head[5], head[6], head[7]]) {
            return Err(BackupError::Frame { at: begins, problem: "has a wrong checksum".to_owned() });
        }
        self.hash.update(head);
        self.hash.update(&payload);
        Ok(payload)
    }
}

impl<R: Read> Reader<R> {
    pub fn open(mut source: R) -> Result<Self, BackupError> {
        let first = read_up_to(&mut source, BEGINNING_BYTES)?;
        if first.is_empty() || !first.starts_with(&MAGIC[..first.len().min(MAGIC.len())]) {
            return Err(BackupError::NotABackup);
        }
        if first.len() < BEGINNING_BYTES {
            return Err(BackupError::CutOff { at: first.len() as u64, what: "its beginning" });
        }
        let format = u32::from_le_bytes([first[8], first[9], first[10], first[11]]);
        if format != FORMAT {
            return Err(BackupError::Format(format));
        }
        let mut hash = Sha256::new();
        hash.update(&first);
        let mut frames = Frames { source, at: first.len() as u64, hash };
        let at = frames.at;
        let payload = frames.next("its header")?;
        let header = match payload.split_first() {
            Some((&KIND_HEADER, header)) => {
                decode::<Header>(header).or_else(|error| format0::header(header).ok_or(error.to_string()))
            }
            _ => Err("is not a header".to_owned()),
        };
        let header = header.map_err(|problem| BackupError::Frame { at, problem })?;
        let Header { format_level: level, program, .. } = &header;
        if *level != format0::LEVEL {
            check_level(*level, || {
                format!("the backup was made at format level {level} by holdfast {program:.64}")
            })
            .map_err(|error| BackupError::Newer(error.to_string()))?;
        }
        Ok(Self { frames, header, rows: 0, last: None, trailer: None })
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn bytes(&self) -> u64 {
        self.frames.at
    }

    /// Returns how many rows were read so far, counted before any conversion.
    pub fn rows_read(&self) -> u64 {
        self.rows
    }

    /// Returns the SHA-256 of the content, once all of it was read and verified.
    pub fn sha256(&self) -> Option<[u8; 32]> {
        self.trailer.as_ref().map(|trailer| trailer.sha256)
    }

    /// Returns the next rows, or `None` at the end of an intact backup. Only format 0 yields unsorted rows.
    pub fn next_rows(&mut self) -> Result<Option<Vec<Row>>, BackupError> {
        if self.trailer.is_some() {
            return Ok(None);
        }
        let begins = self.frames.at;
        let before = self.frames.hash.clone();
        let payload = self.frames.next("its rows")?;
        let frame = |problem: &str| BackupError::Frame { at: begins, problem: problem.to_owned() };
        match payload.split_first() {
            Some((&KIND_ROWS, rows)) => {
                Ok(Some(self.rows(rows)?.ok_or_else(|| frame("has unreadable rows"))?))
            }
            Some((&KIND_TRAILER, trailer)) => {
                let trailer = decode::<Trailer>(trailer).map_err(|e| frame(&e.to_string()))?;
                if trailer.sha256 != <[u8; 32]>::from(before.finalize()) || trailer.rows != self.rows {
                    return Err(BackupError::Digest);
                }
                let more = read_up_to(&mut self.frames.source, 64)?;
                if !more.is_empty() {
                    return Err(BackupError::TooLong(more.len() as u64));
                }
                self.trailer = Some(trailer);
                Ok(None)
            }
            _ => Err(frame("is of an unknown kind")),
        }
    }

    /// Parses a frame's rows. Returns `None` if they are malformed.
    fn rows(&mut self, mut bytes: &[u8]) -> Result<Option<Vec<Row>>, BackupError> {
        let mut rows = Vec::new();
        while !bytes.is_empty() {
            let Some((row, rest)) = self.row(bytes)? else { return Ok(None) };
            if self.header.format_level == format0::LEVEL {
                let table = row.table;
                format0::convert(row, self.header.cluster_time_ms, &mut rows)
                    .map_err(|error| BackupError::record(table, error))?;
            } else {
                rows.push(row);
            }
            self.rows += 1;
            bytes = rest;
        }
        Ok(Some(rows))
    }

    /// Parses one row, and returns it with the remaining bytes. Returns `None` if it is malformed.
    fn row<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<(Row, &'a [u8])>, BackupError> {
        let Some((head, rest)) = bytes.split_first_chunk::<ROW_HEADER_BYTES>() else { return Ok(None) };
        let Some(table) = table(head[0]) else {
            let name = self.header.tables.get(&head[0]).map_or("without a name", String::as_str);
            let program = &self.header.program;
            return Err(BackupError::Newer(format!(
                "the backup has rows of the table {name:.64}, which this program does not know: it was made by holdfast {program:.64}"
            )));
        };
        let key_bytes = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let value_bytes = u32::from_le_bytes([head[5], head[6], head[7], head[8]]) as usize;
        let Some((key, rest)) = rest.split_at_checked(key_bytes) else { return Ok(None) };
        let Some((value, rest)) = rest.split_at_checked(value_bytes) else { return Ok(None) };
        // Require strictly ascending keys, so that no row can appear twice.
        if self.last.as_ref().is_some_and(|(t, k)| (*t, k.as_slice()) >= (table, key)) {
            return Ok(None);
        }
        self.last = Some((table, key.to_vec()));
        Ok(Some((Row { table, key: key.to_vec(), value: value.to_vec() }, rest)))
    }
}
