//! Opens the input of an import: a tar archive, which may be compressed with gzip or zstd.

use crate::archive::file_type::{Compression, SIGNATURES_BYTES, describe};
use crate::archive::tar_reader::{BUFFER_BYTES, HEADER_BYTES, invalid, is_header, read_error, read_padding};
use crate::store::error::Result;
use flate2::bufread::GzDecoder;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

/// Bounds the memory of decompression to 128 MiB, which is enough for `zstd --ultra -22` and `zstd --long`.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// Detects compression and returns the plain tar stream. Checksums are verified only at the stream's end.
pub(crate) fn open_archive<'a>(from: impl Read + 'a) -> Result<Box<dyn Read + 'a>> {
    let mut from: Box<dyn Read + 'a> = Box::new(from);
    let mut start = read_up_to(&mut from, HEADER_BYTES)?;
    // Test for a tar header first: it begins with a file name, which can resemble any signature.
    let compression = if is_header(&start) { None } else { Compression::of(&start) };
    if let Some(compression) = compression {
        let compressed = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(start).chain(from));
        let frame = Frame::new(compression, compressed).map_err(read_error)?;
        from = Box::new(Frames { compression, frame: Some(frame) });
        start = read_up_to(&mut from, HEADER_BYTES)?;
    }
    if is_header(&start) {
        return Ok(Box::new(Cursor::new(start).chain(from)));
    }
    start.extend(read_up_to(&mut from, SIGNATURES_BYTES)?);
    let (what, remedy) = describe(&start);
    Err(match compression {
        Some(compression) => invalid(format_args!(
            "it is compressed with {}, and its content is {what}; {remedy}",
            compression.name()
        )),
        None => invalid(format_args!("it is {what}; {remedy}")),
    })
}

fn read_up_to(from: impl Read, len: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(len as u64).read_to_end(&mut bytes).map_err(read_error)?;
    Ok(bytes)
}

/// The decoder of one gzip member or zstd frame. It verifies the checksum at the frame's end.
enum Frame<R> {
    Gzip(Box<GzDecoder<R>>),
    Zstd(zstd::Decoder<'static, R>),
}

impl<R: BufRead> Frame<R> {
    fn new(compression: Compression, from: R) -> io::Result<Self> {
        if compression == Compression::Gzip {
            return Ok(Self::Gzip(Box::new(GzDecoder::new(from))));
        }
        let mut decoder = zstd::Decoder::with_buffer(from)?.single_frame();
        decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
        Ok(Self::Zstd(decoder))
    }

    fn into_inner(self) -> R {
        match self {
            Self::Gzip(decoder) => decoder.into_inner(),
            Self::Zstd(decoder) => decoder.finish(),
        }
    }
}

/// Decompresses any number of frames. Zeros may follow the last, since BSD tar pads its output to a pipe.
struct Frames<R> {
    compression: Compression,
    frame: Option<Frame<R>>,
}

impl<R: BufRead> Frames<R> {
    fn read_on(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let len = match &mut self.frame {
                Some(Frame::Gzip(decoder)) => decoder.read(into)?,
                Some(Frame::Zstd(decoder)) => decoder.read(into)?,
                None => 0,
            };
            let Some(ended) = self.frame.take_if(|_| len == 0 && !into.is_empty()) else { return Ok(len) };
            let mut from = ended.into_inner();
            if from.fill_buf()?.first().is_some_and(|&byte| byte != 0) {
                self.frame = Some(Frame::new(self.compression, from)?);
            } else if !read_padding(from)? {
                return Err(io::Error::other("other data follows its end"));
            }
        }
    }
}

impl<R: BufRead> Read for Frames<R> {
    /// Reports corrupt input as `InvalidData`, and truncated input as `UnexpectedEof`.
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.read_on(into).map_err(|error| {
            if error.raw_os_error().is_some() || error.kind() == ErrorKind::UnexpectedEof {
                return error;
            }
            // Match on the message, since the `zstd` crate exposes no error code.
            let why = if error.to_string().contains("too much memory") {
                "its zstd window exceeds 128 MiB; import the output of `zstd -dc --long=31 FILE`".to_owned()
            } else {
                format!("its {} data is corrupt: {error}", self.compression.name())
            };
            io::Error::new(ErrorKind::InvalidData, why)
        })
    }
}
