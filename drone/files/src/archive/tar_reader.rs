//! Parses an untrusted tar archive: ustar, GNU and pax, with GNU's sparse formats.
//!
//! The `tar` crate only decodes headers. Its reader would load names of any size into memory, turn holes into
//! zeros, misread pax records with a newline, and accept an archive truncated between two members.

use crate::store::error::{FilesError, Result};
use std::io::{self, BufRead, BufReader, Read};
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

pub(crate) const HEADER_BYTES: usize = 512;
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
/// The limit on zero padding after an archive, so that an endless input is rejected.
const PADDING_BYTES_MAX: u64 = 1 << 30;
/// The limit on the long names and pax records of one member.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// The limit on a sparse file's segments. An export has at most one for each block.
const SEGMENTS_MAX: usize = 300_000;

pub(crate) struct Member {
    pub entry_type: EntryType,
    pub path: Vec<u8>,
    pub target: Vec<u8>,
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// The modification time, in nanoseconds since 1970.
    pub mtime: i128,
    /// The file's size, including holes.
    pub size: u64,
    /// The (offset, length) of each data segment that follows in the archive, in ascending order.
    pub segments: Vec<(u64, u64)>,
}

pub(crate) struct TarReader<R> {
    from: BufReader<R>,
    /// The unread bytes of the current member, including its padding.
    unread: u64,
}

pub(crate) fn invalid(why: impl std::fmt::Display) -> FilesError {
    FilesError::Invalid(format!("cannot import the archive: {why}"))
}

fn malformed<E>(_: E) -> FilesError {
    invalid("a tar header is malformed, so the archive is corrupt")
}

pub(crate) fn read_error(error: io::Error) -> FilesError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("it is truncated"),
        io::ErrorKind::InvalidData => invalid(error),
        _ => FilesError::Disk(format!("cannot read the archive: {error}")),
    }
}

pub(crate) fn is_header(block: &[u8]) -> bool {
    let Ok(block) = <[u8; HEADER_BYTES]>::try_from(block) else { return false };
    let mut header = Header::new_old();
    *header.as_mut_bytes() = block;
    let stated = header.cksum();
    header.set_cksum();
    stated.is_ok_and(|stated| header.cksum().ok() == Some(stated))
}

/// Reads to the end of the input. Returns false unless the rest is at most [`PADDING_BYTES_MAX`] zeros.
pub(crate) fn read_padding(from: impl BufRead) -> io::Result<bool> {
    let mut from = from.take(PADDING_BYTES_MAX);
    loop {
        let len = match from.fill_buf()? {
            [] => return Ok(from.limit() > 0),
            bytes if bytes.iter().any(|&byte| byte != 0) => return Ok(false),
            zeros => zeros.len(),
        };
        from.consume(len);
    }
}

impl<R: Read> TarReader<R> {
    pub fn new(from: R) -> Self {
        Self { from: BufReader::with_capacity(BUFFER_BYTES, from), unread: 0 }
    }

    pub fn read(&mut self, into: &mut [u8]) -> Result<()> {
        self.unread = self.unread.checked_sub(into.len() as u64).ok_or_else(|| malformed(()))?;
        self.from.read_exact(into).map_err(read_error)
    }

    /// Advances to the next member. At the end marker, drains the input and returns `None`.
    pub fn next_member(&mut self) -> Result<Option<Member>> {
        let (mut records, mut extension_bytes) = (Vec::new(), 0u64);
        while let Some(header) = self.next_header()? {
            let (size, entry_type) = (header.entry_size().map_err(malformed)?, header.entry_type());
            let key = match entry_type {
                EntryType::GNULongName => Some(&b"path"[..]),
                EntryType::GNULongLink => Some(&b"linkpath"[..]),
                EntryType::XHeader | EntryType::XGlobalHeader => None,
                _ => return self.member(&header, size, &records).map(Some),
            };
            extension_bytes = (extension_bytes + 512).saturating_add(size);
            if extension_bytes > EXTENSION_BYTES_MAX {
                return Err(invalid(format_args!(
                    "the headers of a member exceed {EXTENSION_BYTES_MAX} bytes"
                )));
            }
            let mut data = vec![0; size as usize];
            self.unread = size.next_multiple_of(512);
            self.read(&mut data)?;
            match key {
                Some(key) => {
                    records.push((key.to_vec(), data.into_iter().take_while(|&byte| byte != 0).collect()))
                }
                None if entry_type == EntryType::XHeader => {
                    records.extend(pax_records(&data).ok_or(()).map_err(malformed)?)
                }
                // Ignore global records. In practice they are comments, such as `git archive`'s commit id.
                None => {}
            }
        }
        // Drain the input, since a compressed archive's checksum comes last.
        if !read_padding(&mut self.from).map_err(read_error)? {
            return Err(invalid(
                "data follows its end marker, so it is corrupt or several archives in one; unpack it with \
                 `tar --ignore-zeros`, and archive the result",
            ));
        }
        Ok(None)
    }

    fn next_header(&mut self) -> Result<Option<Header>> {
        let unread = std::mem::take(&mut self.unread);
        io::copy(&mut (&mut self.from).take(unread), &mut io::sink()).map_err(read_error)?;
        let mut header = Header::new_old();
        self.from.read_exact(header.as_mut_bytes()).map_err(read_error)?;
        if header.as_bytes() == &[0; 512] {
            return Ok(None);
        }
        if is_header(header.as_bytes()) { Ok(Some(header)) } else { Err(malformed(())) }
    }

    fn member(&mut self, header: &Header, mut stored: u64, records: &[(Vec<u8>, Vec<u8>)]) -> Result<Member> {
        let mut member = Member {
            entry_type: header.entry_type(),
            path: header.path_bytes().into_owned(),
            target: header.link_name_bytes().unwrap_or_default().into_owned(),
            mode: header.mode().map_err(malformed)?,
            uid: header.uid().map_err(malformed)?,
            gid: header.gid().map_err(malformed)?,
            // GNU writes a time before 1970 in two's complement.
            mtime: i128::from(header.mtime().map_err(malformed)? as i64) * 1_000_000_000,
            size: 0,
            segments: Vec::new(),
        };
        let (mut sparse_name, mut sparse_size, mut map, mut map_follows) = (None, None, Vec::new(), false);
        for (key, value) in records {
            match &key[..] {
                b"path" => member.path.clone_from(value),
                b"linkpath" => member.target.clone_from(value),
                b"size" => stored = number(value)?,
                b"uid" => member.uid = number(value)?,
                b"gid" => member.gid = number(value)?,
                b"mtime" => member.mtime = nanoseconds(value).ok_or(()).map_err(malformed)?,
                b"SCHILY.acl.access" => member.mode = crate::format::acl::mode_in_archive(value, member.mode),
                b"GNU.sparse.name" => sparse_name = Some(value.clone()),
                b"GNU.sparse.size" | b"GNU.sparse.realsize" => sparse_size = Some(number(value)?),
                b"GNU.sparse.major" => map_follows = number(value)? > 0,
                b"GNU.sparse.map" | b"GNU.sparse.offset" | b"GNU.sparse.numbytes" => {
                    for text in value.split(|&byte| byte == b',') {
                        map.push(number(text)?);
                    }
                }
                _ => {}
            }
        }
        if member.entry_type.is_gnu_sparse()
            && let Some(gnu) = header.as_gnu()
        {
            sparse_size = Some(gnu.real_size().map_err(malformed)?);
            add_segments(&mut map, &gnu.sparse)?;
            let mut extension = GnuExtSparseHeader::new();
            extension.set_is_extended(gnu.is_extended());
            while extension.is_extended() {
                self.from.read_exact(extension.as_mut_bytes()).map_err(read_error)?;
                add_segments(&mut map, extension.sparse())?;
            }
        }
        // As in GNU tar, no data follows a directory or a hard link, whatever size it states.
        if matches!(member.entry_type, EntryType::Directory | EntryType::Link) {
            stored = 0;
        }
        let padded = stored.checked_next_multiple_of(512).ok_or(()).map_err(malformed)?;
        self.unread = padded;
        if map_follows {
            map = self.read_map()?;
        }
        let data_len = stored.checked_sub(padded - self.unread);
        member.path = sparse_name.unwrap_or(member.path);
        member.size = sparse_size.unwrap_or(stored);
        member.segments = match sparse_size {
            Some(_) => map.as_chunks().0.iter().map(|&[offset, len]| (offset, len)).collect(),
            None => vec![(0, stored)],
        };
        let end = (member.segments.iter())
            .try_fold(0, |end, &(offset, len)| if offset >= end { offset.checked_add(len) } else { None });
        if end.is_none_or(|end| end > member.size)
            || data_len != Some(member.segments.iter().map(|(_, len)| len).sum())
        {
            return Err(invalid("the map of a sparse file does not match its data"));
        }
        Ok(member)
    }

    /// Reads the map of sparse format 1.0: the number of segments, then each one's offset and length.
    fn read_map(&mut self) -> Result<Vec<u64>> {
        let (mut numbers, mut line, mut chunk) = (Vec::new(), Vec::new(), [0; 512]);
        loop {
            self.read(&mut chunk)?;
            for byte in chunk {
                if byte != b'\n' && line.len() < 20 {
                    line.push(byte);
                    continue;
                }
                numbers.push(number(&std::mem::take(&mut line))?);
                check_segments(numbers[0])?;
                if numbers.len() as u64 > 2 * numbers[0] {
                    numbers.remove(0);
                    return Ok(numbers);
                }
            }
        }
    }
}

fn add_segments(map: &mut Vec<u64>, segments: &[GnuSparseHeader]) -> Result<()> {
    for segment in segments.iter().filter(|segment| !segment.is_empty()) {
        map.extend([segment.offset().map_err(malformed)?, segment.length().map_err(malformed)?]);
    }
    check_segments(map.len() as u64 / 2)
}

fn check_segments(count: u64) -> Result<()> {
    if count <= SEGMENTS_MAX as u64 {
        return Ok(());
    }
    Err(invalid(format_args!(
        "a sparse file has more than {SEGMENTS_MAX} segments; archive it without `--sparse`"
    )))
}

fn number(text: &[u8]) -> Result<u64> {
    str::from_utf8(text).map_err(malformed)?.parse().map_err(malformed)
}

/// Parses pax records into (key, value). Each is `LENGTH KEY=VALUE` and a newline.
fn pax_records(mut data: &[u8]) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut records = Vec::new();
    while !data.is_empty() {
        let space = data.iter().position(|&byte| byte == b' ')?;
        let (record, rest) = data.split_at_checked(number(&data[..space]).ok()? as usize)?;
        let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|&byte| byte == b'=')?;
        records.push((pair[..equals].to_vec(), pair[equals + 1..].to_vec()));
        data = rest;
    }
    Some(records)
}

/// Parses decimal seconds, which may be negative, into nanoseconds.
fn nanoseconds(text: &[u8]) -> Option<i128> {
    let text = str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    format!("{seconds}{fraction:0<9.9}").parse().ok()
}
