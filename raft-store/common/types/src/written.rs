//! Text files and access tokens as people save and paste them.

use std::io::{self, ErrorKind, Read};

/// U+FEFF, which Windows programs write at the start of a text file.
pub const BYTE_ORDER_MARK: char = '\u{feff}';
/// Opening and closing quotes, including those that word processors and chat programs substitute.
const QUOTES: [(char, char); 5] = [('"', '"'), ('\'', '\''), ('`', '`'), ('“', '”'), ('‘', '’')];

/// Reads a file of at most `bytes_max` bytes, drops its byte-order mark, and converts UTF-16 (what `>` writes in Windows
/// PowerShell) to UTF-8. Any other bytes are returned unchanged.
pub fn read_bytes(file: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(invalid(format!("must be at most {bytes_max} bytes")));
    }
    // Without a mark, UTF-16 shows by the zero byte in its first character.
    let unit = match bytes[..] {
        [0xef, 0xbb, 0xbf, ..] => return Ok(bytes.split_off(3)),
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => u16::from_be_bytes,
        _ => return Ok(bytes),
    };
    let (pairs, rest) = bytes.as_chunks();
    match char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>() {
        Ok(text) if rest.is_empty() && !text.contains('\0') => {
            Ok(text.trim_start_matches(BYTE_ORDER_MARK).into())
        }
        _ => Err(invalid("is neither UTF-8 nor valid UTF-16: save it as UTF-8".to_owned())),
    }
}

/// Like [`read_bytes`], for a text file. Errors never quote the file, which may hold a secret.
pub fn read_text(file: impl Read, bytes_max: u64) -> io::Result<String> {
    String::from_utf8(read_bytes(file, bytes_max)?).map_err(|error| {
        let before = error.as_bytes().iter().take(error.utf8_error().valid_up_to());
        let line = 1 + before.filter(|byte| **byte == b'\n').count();
        invalid(format!("line {line} is not UTF-8: save the file as UTF-8"))
    })
}

fn invalid(problem: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem)
}

/// An access token without what gets copied along with it: white space, a byte-order mark, quotes and `Bearer `.
/// The console and the Python and JavaScript clients apply the same rule.
pub fn bare_token(text: &str) -> &str {
    let text = unquoted(text);
    match text.split_once(char::is_whitespace) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => unquoted(token),
        _ => text,
    }
}

fn unquoted(text: &str) -> &str {
    let is_blank = |c: char| c.is_whitespace() || c == BYTE_ORDER_MARK;
    let text = text.trim_matches(is_blank);
    let inside = QUOTES.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close));
    inside.map_or(text, |inside| inside.trim_matches(is_blank))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        read_text(bytes, 64).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_has_the_same_text_in_each_unicode_encoding() {
        let text = "a = \"ä🦀\"\r\n";
        for saved in [text.to_owned(), format!("\u{feff}{text}")] {
            let utf16 = |unit: fn(u16) -> [u8; 2]| saved.encode_utf16().flat_map(unit).collect::<Vec<_>>();
            for bytes in [saved.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(read(&bytes).as_deref(), Ok(text), "{bytes:?}");
            }
        }
        assert_eq!(read(b"").as_deref(), Ok(""));
    }

    #[test]
    fn another_encoding_is_named() {
        for (bytes, problem) in [
            (&b"a\nb\xe4"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0\n", "valid UTF-16"),
            (b"\xff\xfe\x00\xd8a\0", "valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "valid UTF-16"),
            (&[b'a'; 65], "at most 64 bytes"),
        ] {
            assert!(read(bytes).unwrap_err().contains(problem), "{bytes:?}");
        }
    }

    #[test]
    fn a_token_is_freed_of_what_was_copied_with_it() {
        for text in [
            "\u{feff}hf-a\r\n",
            "'hf-a'",
            "“hf-a”\u{a0}",
            "bearer  hf-a",
            "\"Bearer hf-a\"",
            "Bearer \"hf-a\"",
        ] {
            assert_eq!(bare_token(text), "hf-a", "{text:?}");
        }
        for token in ["Bearer", "Bearerhf-a", "hf-a'", "\"", "a\"b\""] {
            assert_eq!(bare_token(token), token);
        }
    }
}
