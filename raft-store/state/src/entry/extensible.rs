//! Encodes command structs that can gain optional fields, each at its own format level.
//!
//! The encoding is a bit mask of the optional fields that are set, then the required fields, then the set
//! optional fields. A field is set unless it has its default value, so a new field changes no old command.

use bincode::Decode;
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use holdfast_tables::codec::UNKNOWN_FIELD;

/// Implements bincode's traits for a struct that is [`Extensible`].
macro_rules! encode_with_mask {
    ($name:ident) => {
        const _: () = {
            use bincode::de::Decoder;
            use bincode::enc::Encoder;
            use bincode::error::{DecodeError, EncodeError};
            use bincode::{Decode, Encode};
            use $crate::entry::Extensible;

            impl Encode for $name {
                fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
                    self.encode_all(encoder)
                }
            }

            impl<C> Decode<C> for $name {
                fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
                    Self::decode_all(decoder)
                }
            }

            bincode::impl_borrow_decode!($name);
        };
    };
}
pub(crate) use encode_with_mask;

pub(crate) trait Extensible: Sized {
    /// Returns the lowest format level that has all the set fields, without inspecting their values.
    fn level(&self) -> u32;
    fn encode_required<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError>;
    /// Decodes the required fields, and leaves the optional fields unset.
    fn decode_required<D: Decoder>(decoder: &mut D) -> Result<Self, DecodeError>;
    fn encode_all<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError>;
    fn decode_all<D: Decoder>(decoder: &mut D) -> Result<Self, DecodeError>;
}

/// Implements [`Extensible`]. Takes the required fields, a `;`, and up to 64 optional fields with levels.
macro_rules! extensible {
    ($name:ident { $($required:ident),*; $($optional:ident: $level:expr,)* }) => {
        const _: () = {
            use bincode::de::Decoder;
            use bincode::enc::Encoder;
            use bincode::error::{DecodeError, EncodeError};
            use bincode::{Decode, Encode};
            use $crate::entry::{decode_optional, is_set, mask_of};

            impl $crate::entry::Extensible for $name {
                fn level(&self) -> u32 {
                    holdfast_tables::codec::FORMAT_LEVEL_FIRST $(.max(if is_set(&self.$optional) { $level } else { 0 }))*
                }

                fn encode_required<E: Encoder>(&self, _encoder: &mut E) -> Result<(), EncodeError> {
                    $(self.$required.encode(_encoder)?;)*
                    Ok(())
                }

                fn decode_required<D: Decoder>(_decoder: &mut D) -> Result<Self, DecodeError> {
                    Ok(Self { $($required: Decode::decode(_decoder)?,)* $($optional: Default::default(),)* })
                }

                fn encode_all<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
                    mask_of(&[$(is_set(&self.$optional)),*]).encode(encoder)?;
                    self.encode_required(encoder)?;
                    $(if is_set(&self.$optional) {
                        self.$optional.encode(encoder)?;
                    })*
                    Ok(())
                }

                fn decode_all<D: Decoder>(decoder: &mut D) -> Result<Self, DecodeError> {
                    let mask = &mut u64::decode(decoder)?;
                    let value = Self {
                        $($required: Decode::decode(decoder)?,)*
                        $($optional: decode_optional(mask, decoder)?,)*
                    };
                    if *mask == 0 { Ok(value) } else { Err(DecodeError::Other(holdfast_tables::codec::UNKNOWN_FIELD)) }
                }
            }
        };
    };
}
pub(crate) use extensible;

pub(crate) fn is_set<T: Default + PartialEq>(field: &T) -> bool {
    *field != T::default()
}

/// Packs `are_set` into a bit mask, with the first field in the lowest bit.
pub(crate) fn mask_of(are_set: &[bool]) -> u64 {
    are_set.iter().rev().fold(0, |mask, is_set| (mask << 1) | u64::from(*is_set))
}

/// Reads the next optional field, and shifts its bit out of the mask.
pub(crate) fn decode_optional<T, D>(mask: &mut u64, decoder: &mut D) -> Result<T, DecodeError>
where
    T: Decode<D::Context> + Default + PartialEq,
    D: Decoder,
{
    let is_present = *mask & 1 == 1;
    *mask >>= 1;
    if !is_present {
        return Ok(T::default());
    }
    // Reject a field that is present but has its default value. The format level check takes it for unset and
    // would let it pass, but old replicas could not decode it.
    Some(T::decode(decoder)?).filter(is_set).ok_or(DecodeError::Other(UNKNOWN_FIELD))
}
