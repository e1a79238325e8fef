//! `holdfast-controller`: the program of one replica.

use holdfast_api::Build;
use std::process::ExitCode;

/// Most memory here is allocated by one thread and freed by another, such as a request's answer. The C library's allocator is
/// slow at that: it took about a fifth of a loaded controller's CPU time. `tests/bench/README.md` names the others.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    Build::set_current(env!("CARGO_PKG_VERSION"), option_env!("HOLDFAST_COMMIT"));
    holdfast_controller::run_program()
}
