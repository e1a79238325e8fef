//! The targets of `make test-fuzz`. Each gives arbitrary bytes to the decoders of one source, and what they
//! accept to the code that uses it first. A panic is a finding, and so is a value that changes when it is
//! encoded and decoded again.
//!
//! This crate is unpublished test code, and its items may change.
//!
//! A fuzzer cannot guess a checksum. So where a format has one, the target also tries the input with checksums that fit.
//! Nor does it find large inputs, so an input can ask for repetitions: see the module `extremes`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a target that panics has found something")]

mod archives;
mod backend_socket;
mod backups;
mod database_files;
mod drone_socket;
mod extremes;
mod fixtures;
mod guards;
mod http;
mod journal;
mod log;
mod patterns;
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
    /// Tries a stretched input, and returns whether a decoder accepted it.
    run: fn(&[u8]) -> bool,
    /// Makes inputs that are accepted.
    pub seeds: fn() -> Seeds,
}

impl Target {
    /// Tries an input, and returns whether a decoder accepted it.
    pub fn accepts(&self, input: &[u8]) -> bool {
        (self.run)(&extremes::stretch(input))
    }

    /// Makes deep, wide and long inputs, each with whether it is accepted.
    pub fn extremes(&self) -> Vec<(Vec<u8>, bool)> {
        extremes::of(self.name)
    }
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
    Target { name: "archives", run: archives::run, seeds: archives::seeds },
    Target { name: "patterns", run: patterns::run, seeds: patterns::seeds },
    Target { name: "backend-socket", run: backend_socket::run, seeds: backend_socket::seeds },
    Target { name: "journal", run: journal::run, seeds: journal::seeds },
    Target { name: "guard-messages", run: guards::message, seeds: guards::messages },
    Target { name: "engine-answers", run: guards::engine_answer, seeds: guards::engine_answers },
    Target { name: "from-drone", run: drone_socket::from_drone, seeds: drone_socket::of_drones },
    Target { name: "to-drone", run: drone_socket::to_drone, seeds: drone_socket::sessions },
    Target { name: "proxy-socket", run: http::proxy_message, seeds: http::proxy_messages },
    Target { name: "proxy-requests", run: proxy::request, seeds: proxy::requests },
    Target { name: "proxy-responses", run: proxy::response, seeds: proxy::responses },
    Target { name: "dns-queries", run: proxy::dns_query, seeds: proxy::dns_queries },
    Target { name: "http-bodies", run: http::body, seeds: http::bodies },
    Target { name: "http-texts", run: http::text, seeds: http::texts },
];

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    /// The pinned bytes of every new record are a seed, so this also notices a record that no target decodes.
    #[test]
    fn every_target_accepts_its_seeds() {
        for target in super::TARGETS {
            for seed in (target.seeds)() {
                assert!(target.accepts(&seed), "{} refuses {}", target.name, seed.escape_ascii());
            }
        }
    }

    /// A test's thread has as much stack as one of tokio's. The time is that which `run.sh` allows an input.
    #[test]
    fn deep_wide_and_long_inputs_are_accepted_or_refused_in_time() {
        let mut failures = Vec::new();
        for target in super::TARGETS {
            for (number, (input, expected)) in target.extremes().into_iter().enumerate() {
                let began = Instant::now();
                let is_accepted = target.accepts(&input);
                if is_accepted != expected || began.elapsed() > Duration::from_secs(30) {
                    failures.push(format!(
                        "{} {number}: {is_accepted} after {:?}",
                        target.name,
                        began.elapsed()
                    ));
                }
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    }
}
