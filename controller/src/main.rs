//! The `holdfast-controller` binary.

use holdfast_api::Build;
use std::process::ExitCode;

/// Uses jemalloc because most memory is freed by another thread than allocated it. The C library's allocator
/// spent a fifth of a loaded controller's CPU time on that. See `tests/bench/README.md`.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    Build::set_current(env!("CARGO_PKG_VERSION"), option_env!("HOLDFAST_COMMIT"));
    holdfast_controller::run_program()
}
