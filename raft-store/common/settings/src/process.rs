//! What the programs do to their own process at the start: catch signals, and raise the limit of open files.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use tokio::signal::unix::{Signal, SignalKind, signal};

const OPEN_FILES_DEFAULT: u64 = 1024;

pub fn raise_open_files() -> u64 {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most).map(|()| most));
    raised.unwrap_or_else(|error| {
        tracing::warn!(%error, "the limit of open files cannot be raised, so connections may be refused");
        getrlimit(Resource::RLIMIT_NOFILE).map_or(OPEN_FILES_DEFAULT, |(limit, _)| limit)
    })
}

pub struct Signals(Vec<(i32, Signal)>);

impl Signals {
    /// Installs handlers, which stay until the process ends. Panics outside a Tokio runtime.
    pub fn catch(kinds: impl IntoIterator<Item = SignalKind>) -> io::Result<Self> {
        let caught = kinds.into_iter().map(|kind| Ok((kind.as_raw_value(), signal(kind)?)));
        caught.collect::<io::Result<_>>().map(Self)
    }

    /// Waits for a signal, and returns its number. Cancel-safe.
    pub async fn next(&mut self) -> i32 {
        poll_fn(|context| {
            for (number, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}
