//! What a backend can do on its socket, with real controllers and drones: stay awake, set an alarm, and save.
//!
//! Every backend is `alarms/backend.py`, which passes the tests' requests on to its socket, and records what it does.

mod awake;
mod failures;
mod from_outside;
mod lost_work;
mod site;
mod turns;
