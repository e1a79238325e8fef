use holdfast_api::Build;
use std::process::ExitCode;

/// Each request makes many short-lived allocations, which jemalloc serves from a cache for each thread.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    Build::set_current(env!("CARGO_PKG_VERSION"), option_env!("HOLDFAST_COMMIT"));
    holdfast_proxy::run_program()
}
