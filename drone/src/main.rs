//! The entry point of `holdfast-drone`, which also runs as a guard when given [`GUARD_ARGUMENT`].

use holdfast_api::Build;
use holdfast_drone::{CHECK_ARGUMENT, CHECK_SETTINGS_ARGUMENT, Config, DroneClock, StoreVariables};
use holdfast_guard::{GUARD_ARGUMENT, Streams};
use std::process::ExitCode;

fn main() -> ExitCode {
    // Check for guard mode first, so that a guard stays small and single-threaded.
    if std::env::args_os().nth(1).is_some_and(|argument| argument == GUARD_ARGUMENT) {
        return holdfast_guard::main(Streams::Logged);
    }
    Build::set_current(env!("CARGO_PKG_VERSION"), option_env!("HOLDFAST_COMMIT"));
    if std::env::args_os().nth(1).is_some_and(|argument| argument == CHECK_ARGUMENT) {
        return holdfast_drone::check();
    }
    // SAFETY: no thread has been started, and nothing has changed the environment.
    let store_variables = unsafe { StoreVariables::take() };
    if std::env::args_os().nth(1).is_some_and(|argument| argument == CHECK_SETTINGS_ARGUMENT) {
        return holdfast_drone::check_settings(std::env::args_os().skip(2).collect(), store_variables);
    }
    // Starting the drone clock is the only time that lease code reads the wall clock.
    let clock = DroneClock::start();
    let config = match Config::read(std::env::args_os(), |name| std::env::var_os(name)) {
        Ok(config) => config,
        Err(e) => return holdfast_settings::report(&e),
    };
    holdfast_logging::start(&config.log, config.log_format);
    tracing::info!("holdfast-drone {}", Build::current());
    holdfast_drone::run(config, store_variables, clock)
}
