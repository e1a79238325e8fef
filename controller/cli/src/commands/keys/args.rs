use super::env::EnvArgs;
use super::exec::ExecArgs;
use super::restart::RestartArgs;
use super::url::UrlArgs;
use super::wake::WakeArgs;
use crate::commands::backends::logs::LOG_LINES_DEFAULT;
use crate::common::KeyArgs;
use crate::common::listing::Limit;
use clap::Subcommand;
use clap::builder::ArgPredicate;
use holdfast_api::watch::KeyPosition;
use holdfast_settings::duration_ms;

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// List the held keys
    #[command(after_help = "\
Example:
  holdfast keys list --all --prefix room-")]
    List {
        /// Also list sleeping keys, with their size, alarm and host names
        #[arg(long)]
        all: bool,
        /// Only this namespace
        #[arg(long)]
        namespace: Option<String>,
        /// Only names with this prefix
        #[arg(long)]
        prefix: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Print acquisitions and releases of keys until Ctrl-C
    #[command(after_help = "\
With --json each event is one line of JSON, whose `id` can be passed to --from. A key's fencing token is also a log index.
Without --from it first prints `watching from INDEX` to standard error, and misses no event after that.

Example:
  holdfast keys watch --prefix room- --from 4711    # everything since the acquisition with token 4711")]
    Watch {
        /// Only this namespace
        #[arg(long)]
        namespace: Option<String>,
        /// Only names with this prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Start after this event or log index; by default only new events are printed
        #[arg(long, value_name = "INDEX[.SUB]")]
        from: Option<KeyPosition>,
        /// Print renewals too
        #[arg(long)]
        renewals: bool,
    },
    /// Show a key: its holder or why it is not running, its waiters, its alarm, and how its last holders ended
    #[command(after_help = "\
The exit code is 1 if the key is free. With --json only a held key is printed.

Example:
  holdfast keys show room-1")]
    Show(KeyArgs),
    /// Print the output of a key's last backend, or of all its backends from up to a week ago
    #[command(after_help = "\
Examples:
  holdfast keys logs room-1 --follow
  holdfast keys logs room-1 --since 1h")]
    Logs {
        #[command(flatten)]
        key: KeyArgs,
        /// Number of lines to print from the end of the existing output
        #[arg(long, value_name = "LINES", default_value_t = LOG_LINES_DEFAULT)]
        #[arg(default_value_if("since_ms", ArgPredicate::IsPresent, "10000"))]
        tail: usize,
        /// Print every backend that has run within this time, oldest first; --tail then applies to each, and
        /// is 10000 by default
        #[arg(long = "since", value_name = "DURATION", value_parser = duration_ms("since", 0..=u64::MAX))]
        #[arg(conflicts_with = "follow")]
        since_ms: Option<u64>,
        /// Keep printing new output, including that of the key's later backends, until Ctrl-C
        #[arg(long, short)]
        follow: bool,
    },
    /// Run a command in a key's backend, with its user, variables, files and limits
    Exec(ExecArgs),
    /// Show or change a key's own variables, which take effect at its next start
    Env(EnvArgs),
    /// Kill a key's backend, revoke its URLs, and delete its files, alarm, variables and host names
    #[command(after_help = "\
Example:
  holdfast keys delete room-1 --yes")]
    Delete {
        #[command(flatten)]
        key: KeyArgs,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Stop the backend or program that holds a key, and wait until it no longer holds the key
    #[command(after_help = "\
A backend is terminated gracefully. A program learns of the stop at its next renewal, and the key is free when the program has
released it or its lease has expired. Later holders are not affected, so a standby takes over and a kept key starts again.
Ctrl-C ends the wait, but not the stop.

Example:
  holdfast keys stop nightly")]
    Stop(KeyArgs),
    /// Let the lease of a key's holder run out. Until `keys allow-renewal`, neither `keys keep` nor a key URL
    /// starts the key, but a connect or a program that waits for the lock can take it
    PreventRenewal(KeyArgs),
    /// Undo prevent-renewal: the key's lease is renewed, and `keys keep` and key URLs start the key again; a
    /// holder whose renewal was already refused still ends
    AllowRenewal(KeyArgs),
    /// Terminate the backend of a template's key, start the next one, and wait until that is ready
    #[command(after_help = "\
Example:
  holdfast keys restart room-1")]
    Restart(RestartArgs),
    /// Free a key that has expired
    Revoke(KeyArgs),
    /// Print a key URL without starting the key; the first request to it does that
    Url(UrlArgs),
    /// Revoke the key URLs and connection tokens that were issued for a key, and close their connections; an
    /// access token with the role connect revokes only those that it issued
    RevokeTokens {
        #[command(flatten)]
        key: KeyArgs,
        /// Only revoke this user's URLs and tokens; by default everyone's
        #[arg(long)]
        user: Option<String>,
        /// Has no effect: connections are always closed
        #[arg(long)]
        close_connections: bool,
    },
    /// Keep a key running: the cluster starts it whenever it is free
    #[command(after_help = "\
Example:
  holdfast keys keep billing --template worker")]
    Keep {
        #[command(flatten)]
        key: KeyArgs,
        /// Template to start
        #[arg(long, value_name = "NAME")]
        template: String,
        /// Tag with which the key is acquired
        #[arg(long, default_value = "", hide_default_value = true)]
        tag: String,
    },
    /// Undo keep: the key's backend keeps running, but is not restarted. An alarm that is due is deleted
    Unkeep(KeyArgs),
    /// Set or cancel a key's alarm, which starts the key at a given time
    Wake(WakeArgs),
    /// Show a key's alarm, whether the key is held or free
    Alarm(KeyArgs),
    /// List the keys that `keys keep` keeps running, that `keys prevent-renewal` has suspended, or whose
    /// alarm is due, with their state
    Kept {
        /// Only keys that are kept running with this template
        #[arg(long, value_name = "NAME")]
        template: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
}
