//! Key URLs when drones are broken or full, on a real controller, drones and a proxy.

mod broken_drone;
mod old_output;
mod probes;
mod refusals;
mod site;
