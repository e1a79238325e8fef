//! Neutralizes terminal control sequences in a backend's output, but keeps colours and text in any encoding.

const ESCAPE: u8 = 0x1b;
/// The first byte of the C1 controls in UTF-8.
const C1_LEAD: u8 = 0xc2;
const COLOUR_BYTES_MAX: usize = 64;

/// Filters a stream whose chunks may end inside a sequence.
#[derive(Debug, Default)]
pub(super) struct EscapeFilter {
    undecided: Vec<u8>,
    has_coloured: bool,
}

impl EscapeFilter {
    /// Filters `chunk` and returns the bytes to print. Buffers an incomplete sequence for the next call.
    pub(super) fn pass(&mut self, chunk: &[u8]) -> Vec<u8> {
        let input = [&std::mem::take(&mut self.undecided), chunk].concat();
        let mut shown = Vec::with_capacity(input.len());
        let mut rest = input.as_slice();
        while let Some(&first) = rest.first() {
            let (length, is_harmless) = match rest {
                [ESCAPE] | [C1_LEAD] => break,
                [ESCAPE, b'[', after @ ..] => {
                    let is_parameter = |byte: &&u8| matches!(byte, b'0'..=b'9' | b';' | b':');
                    let parameters = after.iter().take(COLOUR_BYTES_MAX).take_while(is_parameter).count();
                    match after.get(parameters) {
                        None => break,
                        Some(b'm') => (parameters + 3, true),
                        Some(_) => (1, false),
                    }
                }
                [C1_LEAD, 0x80..=0x9f, ..] => (2, false),
                _ => (1, !first.is_ascii_control() || b"\t\n\r\0".contains(&first)),
            };
            let (taken, after) = rest.split_at(length);
            self.has_coloured |= is_harmless && first == ESCAPE;
            if is_harmless {
                shown.extend(taken)
            } else {
                shown.extend(taken.escape_ascii())
            }
            rest = after;
        }
        self.undecided = rest.to_vec();
        shown
    }

    /// Flushes the buffered bytes. On a terminal, also resets the colour so that later output is unaffected.
    pub(super) fn finish(self, is_terminal: bool) -> Vec<u8> {
        let reset: &[u8] = if self.has_coloured && is_terminal { b"\x1b[0m" } else { b"" };
        self.undecided.escape_ascii().chain(reset.iter().copied()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colours_reach_the_terminal_wherever_the_chunks_end() {
        for (output, shown) in [
            ("a\x1b]52;c;eA==\x07b", r"a\x1b]52;c;eA==\x07b"),
            ("\x1b[2J\x1b[6n\u{9b}2J\x1b", r"\x1b[2J\x1b[6n\xc2\x9b2J\x1b"),
            ("\x1b[1;31mréd £\t\r\n", "\x1b[1;31mréd £\t\r\n\x1b[0m"),
        ] {
            for at in 0..=output.len() {
                let mut filter = EscapeFilter::default();
                let (first, second) = output.as_bytes().split_at(at);
                let passed = [filter.pass(first), filter.pass(second), filter.finish(true)].concat();
                assert_eq!(String::from_utf8(passed).unwrap(), shown, "split at {at}");
            }
        }
    }
}
