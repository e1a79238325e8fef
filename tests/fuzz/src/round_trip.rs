//! Decoders that also check that the value survives being encoded and decoded again.

use holdfast_tables::codec::{FORMAT_LEVEL_MAX, Format, decode, encode_at};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

pub fn binary<T: Format + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let value: T = decode(bytes).ok()?;
    assert_eq!(decode::<T>(&encode_at(&value, FORMAT_LEVEL_MAX)).unwrap(), value);
    Some(value)
}

/// Not for types that hold arbitrary JSON: the last digit of a fraction may change.
pub fn json<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let value: T = serde_json::from_slice(bytes).ok()?;
    assert_eq!(serde_json::from_slice::<T>(&serde_json::to_vec(&value).unwrap()).unwrap(), value);
    Some(value)
}
