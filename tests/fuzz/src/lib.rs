//! The targets of `make test-fuzz`. Each gives arbitrary bytes to the decoders of one source, and what they
//! accept to the code that uses it first. A panic is a finding, and so is a value that changes when it is
//! encoded and decoded again.
//!
//! This crate is unpublished test code, and its items may change.
//!
//! A fuzzer cannot guess a checksum. So where a format has one, the target also tries the input with checksums that fit.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a target that panics has found something")]

mod backups;
mod database_files;
mod drone_socket;
mod fixtures;
mod guards;
mod http;
mod journal;
mod log;
mod peers;
mod proxy;
mod records;
mod round_trip;
mod saves;

type Seeds = Vec<Vec<u8>>;

/// The decoders of one source of bytes.
pub struct Target {
    /// What `make test-fuzz TARGETS=…` calls it.
    pub name: &'static str,
    /// Tries an input, and returns whether a decoder accepted it.
    pub run: fn(&[u8]) -> bool,
    /// Makes inputs that are accepted.
    pub seeds: fn() -> Seeds,
}

/// In the order in which `make test-fuzz` runs them.
pub const TARGETS: &[Target] = &[
    Target { name: "peer-greetings", run: peers::greeting, seeds: peers::greetings },
    Target { name: "peer-frames", run: peers::frame, seeds: peers::frames },
    Target { name: "snapshots", run: peers::snapshot_frame, seeds: peers::snapshot_frames },
    Target { name: "log-entries", run: log::entry, seeds: log::entries },
    Target { name: "apply", run: log::apply_all, seeds: log::histories },
    Target { name: "records", run: records::run, seeds: records::seeds },
    Target { name: "wal-files", run: database_files::wal, seeds: database_files::wals },
    Target { name: "sst-files", run: database_files::table, seeds: database_files::tables },
    Target { name: "backups", run: backups::run, seeds: backups::seeds },
    Target { name: "saves", run: saves::run, seeds: saves::seeds },
    Target { name: "journal", run: journal::run, seeds: journal::seeds },
    Target { name: "guard-messages", run: guards::message, seeds: guards::messages },
    Target { name: "engine-answers", run: guards::engine_answer, seeds: guards::engine_answers },
    Target { name: "from-drone", run: drone_socket::from_drone, seeds: drone_socket::of_drones },
    Target { name: "to-drone", run: drone_socket::to_drone, seeds: drone_socket::sessions },
    Target { name: "proxy-socket", run: http::proxy_message, seeds: http::proxy_messages },
    Target { name: "proxy-requests", run: proxy::request, seeds: proxy::requests },
    Target { name: "http-bodies", run: http::body, seeds: http::bodies },
    Target { name: "http-texts", run: http::text, seeds: http::texts },
];

#[cfg(test)]
mod tests {
    /// The pinned bytes of every new record are a seed, so this also notices a record that no target decodes.
    #[test]
    fn every_target_accepts_its_seeds() {
        for target in super::TARGETS {
            for seed in (target.seeds)() {
                assert!((target.run)(&seed), "{} refuses {}", target.name, seed.escape_ascii());
            }
        }
    }
}
