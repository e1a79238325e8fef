//! Messages in parts. A part is a binary frame: a byte for its lane, a byte of flags, and a piece of the message's text.
//!
//! Each lane carries one message at a time. The sender may abandon it, and begins the next one with [`FIRST`].

/// The number of lanes.
pub(super) const LANES: usize = 5;
/// Flags of a part that begins a message, and of one that ends it.
const FIRST: u8 = 1;
const LAST: u8 = 2;

/// The part of `text` that has at most `bytes_max` bytes from `start` on, and where it ends.
pub(super) fn part(lane: u8, text: &str, start: usize, bytes_max: usize) -> (Vec<u8>, usize) {
    let end = text.len().min(start + bytes_max);
    let flags = if start == 0 { FIRST } else { 0 } | if end == text.len() { LAST } else { 0 };
    ([&[lane, flags], &text.as_bytes()[start..end]].concat(), end)
}

/// Why a binary frame is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadPart {
    /// It is too short, or names no lane.
    #[error("a binary frame must begin with a lane below {LANES} and a byte of flags")]
    Header,
    /// Its message was not begun.
    #[error("a part continues a message that was not begun")]
    NotBegun,
    /// Its message exceeds that many bytes.
    #[error("a message in parts is longer than the {0} bytes that are allowed")]
    TooLong(usize),
    /// Its message is not UTF-8.
    #[error("a message in parts is not UTF-8")]
    NotText,
}

/// Joins the parts that arrive on one socket.
#[derive(Debug)]
pub struct Parts {
    begun: [Option<Vec<u8>>; LANES],
    message_bytes_max: usize,
}

impl Parts {
    /// Refuses messages that are longer than `message_bytes_max`.
    pub fn new(message_bytes_max: usize) -> Self {
        Self { begun: Default::default(), message_bytes_max }
    }

    /// Takes a binary frame, and returns the message that it completes.
    pub fn join(&mut self, frame: &[u8]) -> Result<Option<String>, BadPart> {
        let [lane, flags, piece @ ..] = frame else { return Err(BadPart::Header) };
        let begun = self.begun.get_mut(usize::from(*lane)).ok_or(BadPart::Header)?;
        let mut text = if flags & FIRST == 0 { begun.take().ok_or(BadPart::NotBegun)? } else { Vec::new() };
        if text.len() + piece.len() > self.message_bytes_max {
            return Err(BadPart::TooLong(self.message_bytes_max));
        }
        text.extend_from_slice(piece);
        if flags & LAST == 0 {
            *begun = Some(text);
            return Ok(None);
        }
        *begun = None;
        String::from_utf8(text).map(Some).map_err(|_| BadPart::NotText)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_may_be_cut_inside_a_character() {
        let mut parts = Parts::new(3);
        assert_eq!(parts.join(&part(1, "aä", 0, 2).0), Ok(None));
        assert_eq!(parts.join(&part(1, "aä", 2, 2).0), Ok(Some("aä".into())));
    }

    #[test]
    fn bad_parts_are_refused() {
        let mut parts = Parts::new(3);
        assert_eq!(parts.join(&[0]), Err(BadPart::Header));
        assert_eq!(parts.join(&[LANES as u8, FIRST]), Err(BadPart::Header));
        assert_eq!(parts.join(&[0, LAST, b'a']), Err(BadPart::NotBegun));
        assert_eq!(parts.join(&[0, FIRST | LAST, 0xff]), Err(BadPart::NotText));
        assert_eq!(parts.join(&[0, FIRST, b'a', b'b']), Ok(None));
        assert_eq!(parts.join(&[0, 0, b'c', b'd']), Err(BadPart::TooLong(3)));
    }
}
