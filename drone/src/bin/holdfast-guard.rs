//! `holdfast-guard`: a small guard binary, started by `holdfast-drone`. It must not link the drone's library,
//! because each guard process keeps a private copy of every relocated pointer in its binary.

use holdfast_guard::{GUARD_ARGUMENT, Streams};
use holdfast_types::Build;
use std::io::{self, Write};
use std::process::ExitCode;

const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let argument = std::env::args_os().nth(1).unwrap_or_default();
    if argument == GUARD_ARGUMENT {
        return holdfast_guard::main(Streams::Logged);
    }
    if argument != "--version" {
        let _ = writeln!(io::stderr(), "holdfast-guard is started by holdfast-drone; it only has --version");
        return ExitCode::from(EXIT_USAGE);
    }
    Build::set_current(env!("CARGO_PKG_VERSION"), option_env!("HOLDFAST_COMMIT"));
    match writeln!(io::stdout(), "holdfast-guard {}", Build::current()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}
