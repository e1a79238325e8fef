//! Keys that start themselves, on real controllers, drones and proxies.
//!
//! CI runs each scenario small and without time limits. The ignored tests run them at full size, print the figures and
//! check them: `make test-soak`.

mod admin;
mod cold_start;
mod deploy;
mod failed_visits;
mod machines;
mod open_requests;
mod power_off;
mod roll;
mod stale_replica;
