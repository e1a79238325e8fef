use holdfast_api::{ApiError, ApiErrorKind, FieldError};
use holdfast_client::ClientError;
use holdfast_logging::clean;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;

/// The settings file that `init` and `join` write.
pub(crate) const MACHINE_CONFIG: &str = "/etc/holdfast/cli.toml";
const SEE_STATUS: &str = "`holdfast cluster status` shows what is missing.";
const EXIT_REFUSED: u8 = 1;
const EXIT_USAGE: u8 = 2;
const EXIT_UNREACHABLE: u8 = 3;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// A usage error found by clap; also `--help` and `--version`.
    #[error(transparent)]
    Args(#[from] clap::Error),
    /// A usage error found after parsing.
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{url} could not be reached: {detail}. Others respond; `holdfast cluster status` shows them")]
    PartlyUnreachable { url: String, detail: String },
    #[error("{0}")]
    Failed(String),
    /// A local IO error, involving a file, a process or a signal.
    #[error("{doing}: {error}")]
    Io { doing: String, error: std::io::Error },
}

macro_rules! failed {
    ($($message:tt)+) => { $crate::common::CliError::Failed(format!($($message)+)) };
}

macro_rules! usage {
    ($($message:tt)+) => { $crate::common::CliError::Usage(format!($($message)+)) };
}

pub(crate) use {failed, usage};

impl CliError {
    /// Wraps an IO error. `doing` names the action, such as "writing FILE".
    pub(crate) fn io(doing: impl Into<String>, error: std::io::Error) -> Self {
        Self::Io { doing: doing.into(), error }
    }

    fn exit_code(&self) -> u8 {
        match self {
            Self::Io { error, .. } if error.kind() == ErrorKind::BrokenPipe => 0,
            Self::Usage(_) | Self::Client(ClientError::BadUrl(_)) => EXIT_USAGE,
            Self::Client(ClientError::Unreachable { .. }) | Self::PartlyUnreachable { .. } => {
                EXIT_UNREACHABLE
            }
            Self::Args(error) => u8::try_from(error.exit_code()).unwrap_or(EXIT_USAGE),
            Self::Client(_) | Self::Failed(_) | Self::Io { .. } => EXIT_REFUSED,
        }
    }

    /// Prints the error on stderr, or help on stdout, and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        let mut stderr = std::io::stderr();
        let printed = match self {
            Self::Io { error, .. } if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            Self::Args(error) => error.print(),
            Self::Usage(problem) => holdfast_settings::usage_error(problem).print(),
            Self::Client(ClientError::Refused(error, _)) => {
                let next = next_step(error).map(|next| format!("\n{next}")).unwrap_or_default();
                writeln!(stderr, "holdfast: {} ({:?}){next}", clean(&error.message), error.kind)
            }
            Self::Client(error) => writeln!(stderr, "holdfast: {self}{}", advice(error)),
            error => writeln!(stderr, "holdfast: {error}"),
        };
        match printed {
            // Fail if the requested help could not be printed.
            Err(failed) if self.exit_code() == 0 && failed.kind() != ErrorKind::BrokenPipe => {
                Self::io("writing", failed).report()
            }
            // If stderr is not writable, the exit code is the only report.
            _ => ExitCode::from(self.exit_code()),
        }
    }
}

/// Returns the advice to append to an error that no controller has sent.
fn advice(error: &ClientError) -> String {
    const FROM_PROXY: [&str; 2] = ["no session has this address", "this host name is not known"];
    match error {
        ClientError::Unreachable { detail } if detail.contains("not issued by a trusted CA") => {
            "; name the cluster's CA with --ca or HOLDFAST_CA".to_owned()
        }
        ClientError::Unreachable { detail } if detail.contains("no leader") => format!("\n{SEE_STATUS}"),
        ClientError::Unreachable { .. } => format!("; {}", advice_if_unreachable()),
        ClientError::OutcomeUnknown { .. } => format!("\n{SEE_STATUS}"),
        ClientError::BadResponse { detail, .. } if FROM_PROXY.iter().any(|text| detail.contains(text)) => {
            "\nThat is a proxy. Give --controller the URL of a controller.".to_owned()
        }
        _ => String::new(),
    }
}

/// Returns what the user should do when a controller does not respond.
pub(crate) fn advice_if_unreachable() -> String {
    match std::fs::File::open(MACHINE_CONFIG) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            format!("this machine's cluster is named in {MACHINE_CONFIG}, which only root can read")
        }
        Ok(_) => "check them with `systemctl status holdfast-controller@1` on their machines".to_owned(),
        _ => "use --controller to name others, or `holdfast dev` to start a local cluster".to_owned(),
    }
}

/// Returns advice for an API error, unless its message already suggests a command.
fn next_step(error: &ApiError) -> Option<&'static str> {
    if error.message.contains("holdfast ") {
        return None;
    }
    Some(match error.kind {
        ApiErrorKind::NoLeader => SEE_STATUS,
        ApiErrorKind::NoDroneAvailable if error.message.ends_with("cluster and pool is connected") => {
            "Start a drone, or compare --pool and --cluster with `holdfast drones list`. \
             `connect --wait-for-drone` waits for one."
        }
        ApiErrorKind::NoDroneAvailable => {
            "`holdfast drones list` lists the drones. `connect --wait-for-drone` waits for one."
        }
        ApiErrorKind::KeyHeld if error.message.ends_with("not started from this template") => {
            "Use another key, or end that backend with `holdfast keys stop`."
        }
        ApiErrorKind::KeyHeld if error.message.starts_with("the host name ") => {
            "`holdfast hosts list` shows that key, and `holdfast hosts remove` frees the name."
        }
        ApiErrorKind::KeyHeld => {
            "`holdfast keys show` shows its holder. `--wait` without a duration waits for a lock until it is free."
        }
        ApiErrorKind::KeyUnheldNoSpawnConfig => {
            "To start a backend, add a --template, an --image or -- COMMAND."
        }
        ApiErrorKind::NoClusterProvided => "Specify the cluster with --cluster HOST:PORT.",
        ApiErrorKind::KeyNotExpired => "`holdfast keys prevent-renewal` lets it expire.",
        ApiErrorKind::Unauthorized => "Provide an access token with --token-file or HOLDFAST_TOKEN.",
        ApiErrorKind::BackendIdUsed => "Choose another --id, or leave it out.",
        ApiErrorKind::BackendFailing => "`holdfast keys show` and `holdfast keys logs` show what went wrong.",
        ApiErrorKind::ChangeUnsafe if error.message.contains("is not lost") => {
            "`holdfast drones list` shows when each drone was last heard from."
        }
        ApiErrorKind::ChangeUnsafe if error.message.starts_with("the key has files") => return None,
        ApiErrorKind::ChangeUnsafe if error.message.contains("kept") => "`holdfast keys kept` lists them.",
        ApiErrorKind::ChangeInProgress | ApiErrorKind::ChangeUnsafe => {
            "`holdfast cluster status` shows the members."
        }
        ApiErrorKind::NotFound if error.message.starts_with("there is no path") => {
            "The controller is too old for this command. `holdfast cluster status` shows the versions."
        }
        ApiErrorKind::NotFound if error.message.ends_with("from its template") => "Name it with --template.",
        ApiErrorKind::NotFound if error.message.starts_with("there is no template \"") => {
            "`holdfast templates list` lists the templates, and `holdfast templates put` stores one."
        }
        ApiErrorKind::NotFound if error.message.starts_with("there is no backend \"") => {
            "`holdfast backends list` lists the backends."
        }
        ApiErrorKind::Overloaded => "Nothing was done. Try again in a moment.",
        _ => return None,
    })
}

impl From<FieldError> for CliError {
    fn from(error: FieldError) -> Self {
        Self::Usage(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_next_step_once() {
        let refused = |kind, message: &str| ApiError { id: String::new(), kind, message: message.into() };
        assert!(next_step(&refused(ApiErrorKind::NoLeader, "no leader")).is_some());
        let waits = "waiting for \"holdfast cluster init\"";
        assert_eq!(next_step(&refused(ApiErrorKind::NoLeader, waits)), None);
        assert_eq!(next_step(&refused(ApiErrorKind::NotFound, "there is no key")), None);
        let no_route = refused(ApiErrorKind::NotFound, r#"there is no path "/ctrl/key/wake""#);
        assert!(next_step(&no_route).unwrap().contains("too old"));
    }

    #[test]
    fn an_outage_points_to_the_status_although_the_last_controller_was_unreachable() {
        let detail = "a: no leader confirmed the read in time; b: deadline has elapsed".to_owned();
        assert!(advice(&ClientError::Unreachable { detail }).contains("cluster status"));
    }

    #[test]
    fn the_next_step_fits_the_cause() {
        use ApiErrorKind::{KeyHeld, NoDroneAvailable, NotFound};
        for (kind, message, expected) in [
            (KeyHeld, "the key is held by a backend that was not started from this template", "keys stop"),
            (KeyHeld, r#"the key is held by "lk-1""#, "`--wait`"),
            (NoDroneAvailable, "now: no drone of its cluster and pool is connected", "--pool"),
            (NotFound, r#"there is no template "dmeo""#, "templates list"),
            (NotFound, r#"there is no backend "ba-1""#, "backends list"),
        ] {
            let next = next_step(&ApiError { id: String::new(), kind, message: message.into() });
            assert!(next.is_some_and(|next| next.contains(expected)), "{message}: {next:?}");
        }
    }

    #[test]
    fn each_kind_of_error_has_its_exit_code() {
        let refused = ApiError { id: "er-1".into(), kind: ApiErrorKind::KeyHeld, message: "held".into() };
        let cases: [(CliError, u8); 6] = [
            (ClientError::Refused(refused, 409).into(), 1),
            (ClientError::OutcomeUnknown { detail: String::new() }.into(), 1),
            (ClientError::Unreachable { detail: String::new() }.into(), 3),
            (ClientError::BadUrl(FieldError::new("url", "")).into(), 2),
            (CliError::Usage(String::new()), 2),
            (CliError::io("writing", ErrorKind::BrokenPipe.into()), 0),
        ];
        for (error, code) in cases {
            assert_eq!(error.exit_code(), code, "{error:?}");
        }
    }
}
