//! Splits and reassembles messages. A part is a binary frame: a lane byte, a flags byte, and a piece of data.
//!
//! Each priority lane carries one message at a time. A [`FIRST`] part discards any unfinished message.

pub(super) const LANES: usize = 5;
/// Flags that mark the first and the last part of a message.
const FIRST: u8 = 1;
const LAST: u8 = 2;

/// Builds the part with up to `bytes_max` bytes of `message` from `start`. Also returns its end offset.
pub(super) fn part(lane: u8, message: &[u8], start: usize, bytes_max: usize) -> (Vec<u8>, usize) {
    let end = message.len().min(start + bytes_max);
    let flags = if start == 0 { FIRST } else { 0 } | if end == message.len() { LAST } else { 0 };
    ([&[lane, flags], &message[start..end]].concat(), end)
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadPart {
    #[error("a binary frame must begin with a lane below {LANES} and a byte of flags")]
    Header,
    #[error("a part continues a message that was not begun")]
    NotBegun,
    #[error("a message in parts is longer than the {0} bytes that are allowed")]
    TooLong(usize),
}

/// Reassembles the parts that arrive on one socket.
#[derive(Debug)]
pub struct Parts {
    begun: [Option<Vec<u8>>; LANES],
    message_bytes_max: usize,
}

impl Parts {
    pub fn new(message_bytes_max: usize) -> Self {
        Self { begun: Default::default(), message_bytes_max }
    }

    /// Adds a binary frame, and returns the message if the frame completes it.
    pub fn join(&mut self, frame: &[u8]) -> Result<Option<Vec<u8>>, BadPart> {
        let [lane, flags, piece @ ..] = frame else { return Err(BadPart::Header) };
        let begun = self.begun.get_mut(usize::from(*lane)).ok_or(BadPart::Header)?;
        let mut message =
            if flags & FIRST == 0 { begun.take().ok_or(BadPart::NotBegun)? } else { Vec::new() };
        if message.len() + piece.len() > self.message_bytes_max {
            return Err(BadPart::TooLong(self.message_bytes_max));
        }
        message.extend_from_slice(piece);
        if flags & LAST == 0 {
            *begun = Some(message);
            return Ok(None);
        }
        *begun = None;
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_may_be_cut_inside_a_character() {
        let mut parts = Parts::new(3);
        assert_eq!(parts.join(&part(1, "aä".as_bytes(), 0, 2).0), Ok(None));
        assert_eq!(parts.join(&part(1, "aä".as_bytes(), 2, 2).0), Ok(Some("aä".into())));
    }

    #[test]
    fn bad_parts_are_refused() {
        let mut parts = Parts::new(3);
        assert_eq!(parts.join(&[0]), Err(BadPart::Header));
        assert_eq!(parts.join(&[LANES as u8, FIRST]), Err(BadPart::Header));
        assert_eq!(parts.join(&[0, LAST, b'a']), Err(BadPart::NotBegun));
        assert_eq!(parts.join(&[0, FIRST, b'a', b'b']), Ok(None));
        assert_eq!(parts.join(&[0, 0, b'c', b'd']), Err(BadPart::TooLong(3)));
    }
}
