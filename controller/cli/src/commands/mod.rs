//! One module for each command, with its arguments. `completions` needs them all, so it is in `main.rs`.

pub(crate) mod backends;
pub(crate) mod certs;
pub(crate) mod cluster;
pub(crate) mod connect;
pub(crate) mod dev;
pub(crate) mod doctor;
pub(crate) mod drones;
pub(crate) mod files;
pub(crate) mod hosts;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod join_tokens;
pub(crate) mod keys;
pub(crate) mod leave;
pub(crate) mod lock;
pub(crate) mod machines;
pub(crate) mod restore;
pub(crate) mod run;
pub(crate) mod snapshot;
pub(crate) mod templates;
pub(crate) mod tokens;
pub(crate) mod upgrade;
