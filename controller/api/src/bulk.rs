//! The binary encoding of messages with a large payload: a command's input or output, or a template's code.
//! HTTP, the links between controllers and the drone socket all use it.
//!
//! A message is plain JSON if its payload fits in [`CHUNK_BYTES_MAX`]. Otherwise the JSON has an empty
//! payload, and is followed by a zero byte, the payload's length in four big-endian bytes, and the payload.

use crate::code::{CodeJob, CodeReply};
use crate::drone::{MessageFromDrone, MessageToDrone};
use crate::exec::{CHUNK_BYTES_MAX, ExecAction, ExecInput, ExecOutput, ExecQuery, ExecReply};
use crate::files::Save;
use crate::files_socket::FilesJob;
use crate::limits::BODY_BYTES_MAX;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error};
use std::ffi::CStr;

/// The content type of a bulk-encoded body.
pub const MEDIA_TYPE: &str = "application/vnd.holdfast.bulk";
/// Maximum payload size. It leaves room in an HTTP body for the message's JSON, which may include `stderr`.
pub const PAYLOAD_BYTES_MAX: usize = BODY_BYTES_MAX - 2 * CHUNK_BYTES_MAX;

/// A message that may have a payload.
pub trait Bulk {
    /// Returns the payload: the `data` of an input or an object, or the `stdout` of an output.
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        None
    }
}

/// Encodes `message`, appending its payload as raw bytes if that exceeds [`CHUNK_BYTES_MAX`].
pub fn encode(mut message: impl Bulk + Serialize) -> serde_json::Result<Vec<u8>> {
    let payload = message.payload().filter(|payload| payload.len() > CHUNK_BYTES_MAX).map(std::mem::take);
    let mut bytes = serde_json::to_vec(&message)?;
    if let Some(payload) = payload {
        let length = u32::try_from(payload.len()).map_err(serde_json::Error::custom)?;
        bytes.push(0);
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.extend_from_slice(&payload);
    }
    Ok(bytes)
}

/// Decodes a message from plain JSON or from the bulk encoding.
pub fn decode<M: Bulk + DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<M> {
    let Ok(json) = CStr::from_bytes_until_nul(bytes) else { return serde_json::from_slice(bytes) };
    let mut message: M = serde_json::from_slice(json.to_bytes())?;
    let (_, payload) = bytes[json.count_bytes() + 1..]
        .split_first_chunk::<4>()
        .filter(|(length, payload)| u32::from_be_bytes(**length) as usize == payload.len())
        .ok_or_else(|| serde_json::Error::custom("the payload does not have its stated length"))?;
    let place =
        message.payload().ok_or_else(|| serde_json::Error::custom("this message takes no payload"))?;
    place.extend_from_slice(payload);
    Ok(message)
}

impl Bulk for ExecInput {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        Some(&mut self.data)
    }
}

impl Bulk for ExecOutput {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        Some(&mut self.stdout)
    }
}

impl Bulk for ExecQuery {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        if let ExecAction::Input(input) = &mut self.action { input.payload() } else { None }
    }
}

impl Bulk for ExecReply {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        if let Self::Output(output) = self { output.payload() } else { None }
    }
}

impl Bulk for CodeJob {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        if let Self::Put(piece) = self { Some(&mut piece.data) } else { None }
    }
}

impl Bulk for CodeReply {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        if let Self::Object { data, .. } = self { Some(data) } else { None }
    }
}

impl Bulk for MessageToDrone {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        match self {
            Self::Exec(query) => query.body.payload(),
            Self::CodeJob(job) => job.body.payload(),
            _ => None,
        }
    }
}

impl Bulk for MessageFromDrone {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        match self {
            Self::ExecReply(reply) => reply.body.as_mut().ok()?.payload(),
            Self::CodeJobDone(reply) => reply.body.as_mut().ok()?.payload(),
            _ => None,
        }
    }
}

/// Makes the result of a job that is relayed between controllers carry the payload of its `Ok` value.
impl<T: Bulk, E> Bulk for Option<Result<T, E>> {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        self.as_mut()?.as_mut().ok()?.payload()
    }
}

impl Bulk for FilesJob {}
impl Bulk for Vec<Save> {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files_socket::Numbered;

    fn reply(stdout_bytes: usize) -> MessageFromDrone {
        let output = ExecOutput {
            stdout: vec![0; stdout_bytes],
            stderr: vec![0xff; CHUNK_BYTES_MAX],
            ..ExecOutput::default()
        };
        MessageFromDrone::ExecReply(Numbered { id: u64::MAX, body: Ok(ExecReply::Output(output)) })
    }

    #[test]
    fn a_payload_of_one_chunk_stays_json() {
        let message = reply(CHUNK_BYTES_MAX);
        assert_eq!(serde_json::to_vec(&message).unwrap(), encode(message).unwrap());
    }

    #[test]
    fn the_largest_message_fits_in_a_body_and_is_refused_if_it_is_cut() {
        let bytes = encode(reply(PAYLOAD_BYTES_MAX)).unwrap();
        assert!(bytes.len() <= BODY_BYTES_MAX);
        assert!(decode::<MessageFromDrone>(&bytes).unwrap() == reply(PAYLOAD_BYTES_MAX));
        for missing in [1, PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX + 4] {
            assert!(decode::<MessageFromDrone>(&bytes[..bytes.len() - missing]).is_err(), "{missing}");
        }
    }
}
