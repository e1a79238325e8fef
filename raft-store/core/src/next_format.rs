//! Format level 2 of the test-only feature `next-format`: one change of each kind that [`crate::codec`] describes. The
//! other parts are where a real change would have them: `Command::Note`, `Table::Notes`,
//! `IdempotencyRecord::recorded_at_ms`.

use crate::codec::{Format, newer, read_body, write_version};
use crate::kv::StateError;
use crate::outcome::Outcome;
use crate::records::IdempotencyRecord;
use bincode::{Decode, Encode};

pub use crate::codec::LEVEL_MIN;

/// [`IdempotencyRecord`] as it was at level 1.
#[derive(Encode, Decode)]
struct IdempotencyRecordV1 {
    body_digest: [u8; 16],
    expires_at_ms: u64,
    index: u64,
    outcome: Outcome,
}

impl Format for IdempotencyRecord {
    fn write(&self, level: u32, to: &mut Vec<u8>) {
        if level >= 2 {
            return write_version(2, self, to);
        }
        let Self { body_digest, expires_at_ms, index, outcome, recorded_at_ms: _ } = self.clone();
        write_version(1, &IdempotencyRecordV1 { body_digest, expires_at_ms, index, outcome }, to);
    }

    fn read(version: u8, body: &[u8]) -> Result<(Self, usize), StateError> {
        match version {
            1 => {
                let (record, left) = read_body(body)?;
                let IdempotencyRecordV1 { body_digest, expires_at_ms, index, outcome } = record;
                Ok((Self { body_digest, expires_at_ms, index, outcome, recorded_at_ms: 0 }, left))
            }
            2 => read_body(body),
            other => Err(newer(other)),
        }
    }
}
