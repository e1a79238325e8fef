//! Escapes untrusted text, such as key names, for logs and terminals.
//!
//! Some Unicode characters affect the surrounding text: `\u{202e}` reverses the rest of a line.

use std::borrow::Cow;
use std::fmt::Write;

/// Returns whether `c` is invisible or affects how other characters render: Unicode's category Cf, the line
/// and paragraph separators, and blank letters. Control characters are not included.
fn is_hidden(c: char) -> bool {
    matches!(c,
        '\u{ad}' | '\u{34f}' | '\u{600}'..='\u{605}' | '\u{61c}' | '\u{6dd}' | '\u{70f}' | '\u{890}'..='\u{891}'
        | '\u{8e2}' | '\u{115f}'..='\u{1160}' | '\u{17b4}'..='\u{17b5}' | '\u{180b}'..='\u{180f}'
        | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{2800}' | '\u{3164}'
        | '\u{feff}' | '\u{ffa0}' | '\u{fff0}'..='\u{fffb}' | '\u{110bd}' | '\u{110cd}' | '\u{13430}'..='\u{1343f}'
        | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}')
}

/// Escapes control and invisible characters, so that `text` is safe to print on a terminal. Idempotent.
pub fn clean(text: &str) -> Cow<'_, str> {
    escape(text, |c| c.is_control() || is_hidden(c), |out, c| out.extend(c.escape_default()))
}

/// Shortens `text` to `bytes_max` bytes by replacing its middle, where errors quote their input, with a note.
pub fn abridged(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return Cow::Borrowed(text);
    }
    let head_end = text.floor_char_boundary(bytes_max / 2);
    let tail_start = text.ceil_char_boundary(text.len() - bytes_max / 2);
    Cow::Owned(format!(
        "{}[{} bytes omitted]{}",
        &text[..head_end],
        tail_start - head_end,
        &text[tail_start..]
    ))
}

/// Escapes invisible characters in log lines, but keeps control characters for colours and newlines.
pub(crate) fn clean_log(lines: &str) -> Cow<'_, str> {
    escape(lines, is_hidden, |out, c| out.extend(c.escape_default()))
}

/// Replaces hidden characters by JSON escapes. They can occur only in strings, so no value changes.
pub fn clean_json(json: &str) -> Cow<'_, str> {
    escape(
        json,
        |c| is_hidden(c) || ('\u{7f}'..='\u{9f}').contains(&c),
        |out, c| {
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(out, "\\u{unit:04x}");
            }
        },
    )
}

fn escape(text: &str, is_unsafe: impl Fn(char) -> bool, add: impl Fn(&mut String, char)) -> Cow<'_, str> {
    // Fast path for printable ASCII. `fold` has no early exit, so the compiler can vectorise it.
    let is_printable = text.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    if is_printable || !text.contains(&is_unsafe) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_unsafe(c) { add(&mut out, c) } else { out.push(c) }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_loses_its_middle_between_characters() {
        assert_eq!(abridged("abcdef", 6), "abcdef");
        assert_eq!(abridged("abcdefg", 4), "ab[3 bytes omitted]fg");
        assert_eq!(abridged("aäääb", 4), "a[6 bytes omitted]b");
    }

    #[test]
    fn characters_that_mislead_the_reader_are_shown() {
        for (text, shown) in [
            ("a\u{202e}gpj.exe", r"a\u{202e}gpj.exe"),
            ("ad\u{200b}min", r"ad\u{200b}min"),
            ("\u{feff}a\u{2066}b", r"\u{feff}a\u{2066}b"),
            ("a\u{1b}[2Jb\n", r"a\u{1b}[2Jb\n"),
            ("\u{e0041}", r"\u{e0041}"),
            ("é 한국 e\u{301} 🦀", "é 한국 e\u{301} 🦀"),
        ] {
            assert_eq!(clean(text), shown);
            assert_eq!(clean(shown), shown, "escaped twice");
        }
    }

    #[test]
    fn a_log_keeps_its_colours_and_lines() {
        assert_eq!(clean_log("\u{1b}[2mINFO\u{1b}[0m a\u{202e}b\n"), "\u{1b}[2mINFO\u{1b}[0m a\\u{202e}b\n");
    }

    #[test]
    fn json_keeps_its_values() {
        let value = serde_json::json!(["a\u{202e}b", "\u{e0041}", "\u{9b}2J", "é"]);
        let shown = clean_json(&value.to_string()).into_owned();
        assert_eq!(shown, r#"["a\u202eb","\udb40\udc41","\u009b2J","é"]"#);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap(), value);
    }
}
