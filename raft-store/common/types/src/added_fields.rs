//! Encodes fields that were added to a type without a version byte, which is part of several stored types.
//!
//! The added fields go in front of a released field whose first byte is 0 or 1, such as an `Option`. While
//! they have their defaults they are left out, so the released bytes stay. Otherwise they follow the byte 2,
//! which a released program refuses as an unknown variant.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

const MARK: u8 = 2;

/// The caller encodes the released field next.
pub(crate) fn encode_added<A, E>(added: &A, encoder: &mut E) -> Result<(), EncodeError>
where
    A: Encode + Default + PartialEq,
    E: Encoder,
{
    if *added == A::default() { Ok(()) } else { (MARK, added).encode(encoder) }
}

/// Returns the added fields, and whether the first byte of the released field, which it also reads, is 1.
pub(crate) fn decode_added<A, D>(decoder: &mut D) -> Result<(A, bool), DecodeError>
where
    A: Decode<D::Context> + Default + PartialEq,
    D: Decoder,
{
    let found = u8::decode(decoder)?;
    if found < MARK {
        return Ok((A::default(), found == 1));
    }
    if found == MARK {
        let added = A::decode(decoder)?;
        // Defaults would pass the check of the format level here, while a released program refuses the mark.
        if added != A::default() {
            return Ok((added, bool::decode(decoder)?));
        }
    }
    Err(DecodeError::UnexpectedVariant {
        type_name: "added fields",
        allowed: &bincode::error::AllowedEnumVariants::Range { min: 0, max: MARK as u32 },
        found: found.into(),
    })
}

/// As [`decode_added`], in front of an `Option`, which it reads too.
pub(crate) fn decode_added_and_option<A, T, D>(decoder: &mut D) -> Result<(A, Option<T>), DecodeError>
where
    A: Decode<D::Context> + Default + PartialEq,
    T: Decode<D::Context>,
    D: Decoder,
{
    let (added, is_some) = decode_added::<A, D>(decoder)?;
    Ok((added, is_some.then(|| T::decode(decoder)).transpose()?))
}
