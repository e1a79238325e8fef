//! Numeric identifiers. Separate types keep them from being mixed up with log indexes, times and exit codes.
//!
//! Each is encoded and printed as its number. The HTTP API and the drone's protocol use plain numbers.

use bincode::{Decode, Encode};
use std::fmt;

/// The id that a drone gets when it first registers. Ids begin at 1, and are never reused.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct DroneId(pub i32);

/// Identifies one acquisition of a key. Each acquisition of a key has a larger token than all earlier ones.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct FencingToken(pub u64);

impl FencingToken {
    /// Returns the index of the log entry that acquired the key.
    pub fn index(self) -> u64 {
        self.0
    }
}

macro_rules! print_as_number {
    ($($format:ident for $id:ty),*) => {$(
        impl fmt::$format for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::$format::fmt(&self.0, f)
            }
        }
    )*};
}

print_as_number!(Debug for DroneId, Display for DroneId, Debug for FencingToken, Display for FencingToken);

#[cfg(test)]
mod tests {
    use super::*;
    use bincode::{config, encode_to_vec};

    #[test]
    fn ids_are_encoded_and_printed_as_their_numbers() {
        let drone = DroneId(300);
        let token = FencingToken(70_000);
        let numbers = encode_to_vec((300_i32, 70_000_u64), config::standard()).unwrap();
        assert_eq!(encode_to_vec((drone, token), config::standard()).unwrap(), numbers);
        assert_eq!(format!("{drone} {drone:?} {token} {token:?}"), "300 300 70000 70000");
    }
}
