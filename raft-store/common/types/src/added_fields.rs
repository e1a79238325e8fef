//! Encodes fields that were added to a type that is embedded in stored records and has no version byte.
//!
//! The added fields go before an existing field whose first byte is 0 or 1, such as an `Option`. They are
//! omitted while they have their defaults, so the bytes do not change. Otherwise they follow the byte 2,
//! which older programs reject as an unknown variant.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

const MARK: u8 = 2;

/// Encodes the `added` fields unless they are the default. The caller then encodes the original field.
pub(crate) fn encode_added<A, E>(added: &A, encoder: &mut E) -> Result<(), EncodeError>
where
    A: Encode + Default + PartialEq,
    E: Encoder,
{
    if *added == A::default() { Ok(()) } else { (MARK, added).encode(encoder) }
}

/// Decodes the fields that `encode_added` wrote, or returns their defaults if it wrote none. This consumes
/// the first byte of the next field, 0 or 1, which is returned as a `bool`.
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
        // Reject an explicit encoding of all-default fields. The format level check would see no new field in
        // use, yet older programs could not decode these bytes.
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

/// Like [`decode_added`], but also decodes the `Option` that follows the added fields.
pub(crate) fn decode_added_and_option<A, T, D>(decoder: &mut D) -> Result<(A, Option<T>), DecodeError>
where
    A: Decode<D::Context> + Default + PartialEq,
    T: Decode<D::Context>,
    D: Decoder,
{
    let (added, is_some) = decode_added::<A, D>(decoder)?;
    Ok((added, is_some.then(|| T::decode(decoder)).transpose()?))
}
