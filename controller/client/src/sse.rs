//! A parser for server-sent events. It does no IO.

use std::collections::VecDeque;

/// Longest line, and longest data of one event, in bytes.
const EVENT_BYTES_MAX: usize = 64 * 1024;
/// Longest event id, in bytes. It is small because the parser copies the id at the end of every event.
const ID_BYTES_MAX: usize = 256;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SseError {
    #[error("an event is longer than {EVENT_BYTES_MAX} bytes")]
    TooLong,
    #[error("an event's id is longer than {ID_BYTES_MAX} bytes")]
    IdTooLong,
    #[error("an event is not valid UTF-8")]
    NotUtf8,
}

/// Turns bytes into events. An incomplete last event is dropped, as the standard demands.
#[derive(Debug, Default)]
pub(crate) struct Parser {
    line: Vec<u8>,
    /// Whether the last byte was a CR, so that a following LF does not end another line.
    after_cr: bool,
    id: Option<String>,
    data: Option<String>,
    /// The data of each complete event, with its lines joined by newlines.
    ready: VecDeque<String>,
    /// The last event id that was followed by a blank line, which completes an event even if it has no data.
    complete_id: Option<String>,
}

impl Parser {
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<(), SseError> {
        for &byte in bytes {
            let lf_of_crlf = self.after_cr && byte == b'\n';
            self.after_cr = byte == b'\r';
            match byte {
                b'\n' if lf_of_crlf => {}
                b'\n' | b'\r' => self.end_line()?,
                _ if self.line.len() == EVENT_BYTES_MAX => return Err(SseError::TooLong),
                _ => self.line.push(byte),
            }
        }
        Ok(())
    }

    pub(crate) fn next(&mut self) -> Option<String> {
        self.ready.pop_front()
    }

    /// Returns the id from which to resume the stream. Valid only once [`Self::next`] has returned `None`.
    pub(crate) fn last_id(&self) -> Option<&str> {
        self.complete_id.as_deref()
    }

    fn end_line(&mut self) -> Result<(), SseError> {
        let line = String::from_utf8(std::mem::take(&mut self.line)).map_err(|_| SseError::NotUtf8)?;
        if line.is_empty() {
            self.complete_id.clone_from(&self.id);
            self.ready.extend(self.data.take());
            return Ok(());
        }
        let (field, value) = line.split_once(':').unwrap_or((&line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "id" if value.len() > ID_BYTES_MAX => return Err(SseError::IdTooLong),
            "id" if !value.contains('\0') => self.id = Some(value.to_owned()),
            "data" => match &mut self.data {
                Some(data) if data.len() + value.len() >= EVENT_BYTES_MAX => return Err(SseError::TooLong),
                Some(data) => {
                    data.push('\n');
                    data.push_str(value);
                }
                None => self.data = Some(value.to_owned()),
            },
            // Ignore comments (an empty field name), `event` and `retry`.
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the events' data, and the last id.
    fn events(chunks: &[&str]) -> (Vec<String>, Option<String>) {
        let mut parser = Parser::default();
        for chunk in chunks {
            parser.push(chunk.as_bytes()).unwrap();
        }
        let data = std::iter::from_fn(|| parser.next()).collect();
        (data, parser.last_id().map(str::to_owned))
    }

    #[test]
    fn events_are_complete_however_the_bytes_are_split() {
        let text = ": hello\r\n\r\nid: ready\r\nevent: x\r\ndata: {\"a\":\r\ndata: 1}\r\n\r\ndata:two\n\n";
        let expected = (vec!["{\"a\":\n1}".to_owned(), "two".to_owned()], Some("ready".to_owned()));
        assert_eq!(events(&[text]), expected);
        let single: Vec<String> = text.chars().map(String::from).collect();
        assert_eq!(events(&single.iter().map(String::as_str).collect::<Vec<_>>()), expected);
    }

    #[test]
    fn an_incomplete_event_is_dropped_and_a_cr_ends_a_line() {
        assert_eq!(events(&["data: a\r\rdata: b\n"]), (vec!["a".to_owned()], None));
    }

    #[test]
    fn the_last_id_is_that_of_the_last_complete_block() {
        let mut parser = Parser::default();
        for (text, id) in
            [("id: 1\ndata: a\n\n", "1"), (": hello\n\nid: 2\n\n", "2"), ("id: 3\ndata: b\n", "2")]
        {
            parser.push(text.as_bytes()).unwrap();
            assert_eq!(parser.last_id(), Some(id), "{text}");
        }
    }

    #[test]
    fn too_long_lines_and_events_are_refused() {
        let mut parser = Parser::default();
        assert_eq!(parser.push(&vec![b'x'; EVENT_BYTES_MAX + 1]), Err(SseError::TooLong));
        let mut parser = Parser::default();
        let line = format!("data: {}\n", "x".repeat(EVENT_BYTES_MAX / 2));
        assert_eq!(parser.push(line.as_bytes()), Ok(()));
        assert_eq!(parser.push(line.as_bytes()), Err(SseError::TooLong));
        let id = format!("id: {}\n", "1".repeat(ID_BYTES_MAX + 1));
        assert_eq!(Parser::default().push(id.as_bytes()), Err(SseError::IdTooLong));
        assert_eq!(Parser::default().push(b"data: \xff\n"), Err(SseError::NotUtf8));
    }
}
