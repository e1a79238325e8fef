//! Processes that the drone has not started itself: the guards of earlier drones, and orphans.

pub mod adopt;
pub mod orphans;
