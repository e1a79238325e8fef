//! Identifies the drone or client that renews a set of keys, and builds the row keys of its records.

use crate::limits::PAGES_PER_DRONE;
use holdfast_tables::row_keys;
use holdfast_types::DroneId;
use xxhash_rust::xxh3::xxh3_64;

/// The first byte of a client's row key. No drone's row key begins with it.
const CLIENT_MARK: u8 = 0xff;

/// A drone or client that renews many keys at once, in [pages](crate::LeasePage) and [rounds](crate::Rounds).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Renewer<'a> {
    /// A drone, which identifies keys by the ids of their backends.
    Drone(DroneId),
    /// A [`crate::LockClient`], which identifies locks by name.
    Client { namespace: &'a str, id: u128 },
}

impl From<DroneId> for Renewer<'_> {
    fn from(drone_id: DroneId) -> Self {
        Self::Drone(drone_id)
    }
}

impl<'a> Renewer<'a> {
    pub fn row(self) -> Vec<u8> {
        match self {
            Self::Drone(id) => row_keys::drone(id),
            Self::Client { namespace, id } => {
                [&[CLIENT_MARK][..], &id.to_be_bytes(), namespace.as_bytes(), &[0]].concat()
            }
        }
    }

    pub fn numbered_page(self, number: u8) -> Vec<u8> {
        let mut key = self.row();
        key.push(number);
        key
    }

    pub fn page(self, id: &str) -> Vec<u8> {
        self.numbered_page(page_number(id))
    }

    pub fn of_row(row: &'a [u8]) -> Option<Self> {
        let [CLIENT_MARK, client @ .., 0] = row else { return row_keys::split_drone(row).map(Self::Drone) };
        let (id, namespace) = client.split_first_chunk()?;
        Some(Self::Client { namespace: str::from_utf8(namespace).ok()?, id: u128::from_be_bytes(*id) })
    }

    pub fn of_page(row: &'a [u8]) -> Option<Self> {
        Self::of_row(row.split_last()?.1)
    }
}

pub fn page_number(id: &str) -> u8 {
    xxh3_64(id.as_bytes()).to_le_bytes()[0] % PAGES_PER_DRONE
}
