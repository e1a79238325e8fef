//! `--isolate-backends` on machines with public addresses, in a network that has no way out.

mod churn;
mod hidden_drone;
mod internet;
mod lifecycle;
mod probe;
mod reach;
mod setups;
