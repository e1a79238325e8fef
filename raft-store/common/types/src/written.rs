//! Reads hand-written text files: UTF-8, or UTF-16 with a byte-order mark, as PowerShell's `>` writes.

use encoding_rs::{Encoding, UTF_8};
use std::io::{self, ErrorKind, Read};

/// Reads at most `bytes_max` bytes of text, without its BOM. Errors never quote it, since it may be secret.
pub fn read_text(file: impl Read, bytes_max: u64) -> io::Result<String> {
    let (text, encoding, is_malformed) = decode(file, bytes_max)?;
    let line_of = |wrong: char| 1 + text.chars().take_while(|c| *c != wrong).filter(|c| *c == '\n').count();
    if is_malformed {
        let line = line_of(char::REPLACEMENT_CHARACTER);
        return Err(invalid(format!("line {line} is not {}: save the file as UTF-8", encoding.name())));
    }
    // Detect UTF-16 without a byte-order mark, whose ASCII text is valid UTF-8 with NULs in between.
    if text.contains('\0') {
        return Err(invalid(format!("line {} has a NUL character: save the file as UTF-8", line_of('\0'))));
    }
    Ok(text)
}

/// Like [`read_text`], but replaces malformed sequences by U+FFFD and allows NUL.
pub fn read_text_lossy(file: impl Read, bytes_max: u64) -> io::Result<String> {
    decode(file, bytes_max).map(|(text, ..)| text)
}

/// Returns the text, its encoding, and whether a malformed sequence was replaced.
fn decode(file: impl Read, bytes_max: u64) -> io::Result<(String, &'static Encoding, bool)> {
    let mut bytes = Vec::new();
    if file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(invalid(format!("must be at most {bytes_max} bytes")));
    }
    let (text, encoding, is_malformed) = UTF_8.decode(&bytes);
    Ok((text.into_owned(), encoding, is_malformed))
}

fn invalid(problem: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        read_text(bytes, 64).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_is_utf_8_unless_its_mark_says_utf_16() {
        let text = "a = \"ä🦀\"\r\n";
        let marked = format!("\u{feff}{text}");
        let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect::<Vec<_>>();
        for bytes in [text.as_bytes(), marked.as_bytes(), &utf16(u16::to_le_bytes), &utf16(u16::to_be_bytes)]
        {
            assert_eq!(read(bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(read(b"").as_deref(), Ok(""));
    }

    #[test]
    fn another_encoding_is_refused() {
        for (bytes, problem) in [
            (&b"a\nb\xe4"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0\n", "line 1 is not UTF-16LE"),
            (b"\xff\xfe\x00\xd8a\0", "line 1 is not UTF-16LE"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 has a NUL character"),
            (b"a\0b\0", "line 1 has a NUL character: save the file as UTF-8"),
            (b"\0a\0b", "line 1 has a NUL character"),
            (&[b'a'; 65], "at most 64 bytes"),
        ] {
            assert!(read(bytes).unwrap_err().contains(problem), "{bytes:?}");
        }
    }
}
