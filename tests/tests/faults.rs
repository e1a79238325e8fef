//! Faults, by name and at random, while a checker looks at the process table and a resource at the tokens.
//!
//! Real controllers and drones, and backends that leave children behind which nothing but SIGKILL ends.

mod arena;

mod clocks;

mod killed_and_stopped;

mod cut_off;

mod random;
mod slow_links;
