//! Finds the `HOLDFAST_…` variables that nothing reads, which are most likely misspelt.

use super::variable;
use clap::{Arg, Command};
use std::fmt;

/// Variables that other programs read, that backends get, or that our scripts and tests use, without `HOLDFAST_`. Programs often
/// share a shell or a file. A test compares this list with the reference.
const OF_OTHERS: &str = "\
    ADVERTISE_PEER ADVERTISE_URL ALLOWED_ORIGIN AUDIT_LOG AUTH AUTHORITY_DIR BACKEND_USER BOOTSTRAP_TOKEN_FILE CA \
    CLIENT_CA CLIENT_CERT \
    ALLOW_INBOUND BACKEND_SUBNET ISOLATE_BACKENDS \
    CLI_CONFIG CLUSTER CONFIG CONNECTS_PER_CLIENT CONTROLLER CONTROLLER_CONFIG DATA_DIR DEFAULT_CLUSTER DEFAULT_KEY_DOMAIN \
    DISK_RESERVE DOCKER_RUNTIME DOCKER_SOCKET DRONE_CONFIG ELECTION_TIMEOUT ENGINE_KILLS FILES_KEEP \
    FILES_OVERDUE_AFTER FILES_STORE FORWARD_AUTH \
    HOLD_TIMEOUT ID INITIAL_CLUSTER INSECURE IP IP_IS_LOCAL ISOLATE_CONTAINERS JOIN JSON KEY_HISTORY LABELS LEASE LISTEN LOG LOG_DRIVER \
    LOG_FORMAT LOG_OPT MAX_BACKENDS MAX_MEMORY METRICS_LISTEN MOUNT_BASE NAME NO_EXEC OUTPUT_BYTES_MAX PEER_CA PEER_LISTEN \
    PEER_TLS_CERT PEER_TLS_KEY POOL PROTECT_METRICS PROXY_CONFIG PRUNE_AFTER PUB_LISTEN REQUEST_ID ROOT_REDIRECT_URL RUNTIME \
    SAVE_TIMEOUT SHARED_USER SIBLING_CGROUPS SNAPSHOT_EVERY STATE_MEMORY TERMINATED_KEEP TIMEOUT TLS_CERT TLS_KEY TOKEN \
    DNS_LISTEN HTTP_LISTEN RESTART_SIGNAL TOKEN_FILE TRUSTED_PROXIES \
    BACKEND_DIR CODE_DIR FILES_AS_OF FILES_DIR KEY_ID MOUNT_DIR PROXY_SECRET SOCKET \
    COMMIT CXX IMAGE KEEP NET_PREFIX SCHEME SEED";
/// Commands of `holdfast` whose variables are `HOLDFAST_COMMAND_FLAG`.
const COMMANDS: &str = "CERTS CONNECT DEV DOCTOR INIT JOIN LEAVE RESTORE RUN UPGRADE";
/// Those whose variables are `HOLDFAST_COMMAND_SUBCOMMAND_FLAG`.
const COMMAND_GROUPS: &str =
    "BACKENDS CLUSTER DRONES FILES HOSTS KEYS LOCK MACHINES SNAPSHOT TEMPLATES TOKENS";
const PREFIX: &str = "HOLDFAST";
/// A name of up to this length, without the prefix, is a near miss at one edit, and a longer one at two.
const SHORT_NAME_BYTES_MAX: usize = 5;

/// A variable that looks like a setting, but is none. It holds no value, since that may be a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownVariable {
    /// Its name.
    pub name: String,
    /// The known variable with the most similar name.
    pub closest: String,
    /// Whether `closest` is a setting of this program, and so similar that it was almost certainly meant.
    pub is_near_miss: bool,
}

impl fmt::Display for UnknownVariable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is not a setting; the closest one is {}", self.name, self.closest)
    }
}

/// The non-empty variables of this process that the program described by `command` does not know.
pub fn unknown_variables(command: &Command) -> Vec<UnknownVariable> {
    let set = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    among(command, set.map(|(name, _)| name.to_string_lossy().into_owned()))
}

fn among(command: &Command, names: impl Iterator<Item = String>) -> Vec<UnknownVariable> {
    let mut own = Vec::new();
    collect(command, PREFIX, &mut own);
    let others: Vec<String> = OF_OTHERS.split(' ').map(|name| variable(PREFIX, name)).collect();
    let judge = |name: String| {
        let upper = name.to_uppercase();
        let (prefix, rest) = upper.split_once('_')?;
        let is_ours = strsim::damerau_levenshtein(prefix, PREFIX) <= 1;
        if !is_ours || own.contains(&name) || others.contains(&name) || is_of_surroundings(rest) {
            return None;
        }
        // Of equally close ones the first counts, which is the program's own.
        let known = own.iter().chain(&others);
        let by_edits = known.clone().map(|known| (strsim::damerau_levenshtein(&upper, known), known));
        let edits_max = if rest.len() <= SHORT_NAME_BYTES_MAX { 1 } else { 2 };
        let near = by_edits.min_by_key(|(edits, _)| *edits).filter(|(edits, _)| *edits <= edits_max);
        if let Some((_, closest)) = near {
            return Some(UnknownVariable {
                name,
                closest: closest.clone(),
                is_near_miss: own.contains(closest),
            });
        }
        // `holdfast` is the program with subcommands, and knows all their flags.
        if !name.starts_with(PREFIX)
            || prefix != PREFIX
            || (!command.has_subcommands() && is_of_a_command(rest))
        {
            return None;
        }
        let similarity =
            |known: &str| strsim::jaro_winkler(rest, known.split_once('_').unwrap_or_default().1);
        let closest = known.min_by(|a, b| similarity(b).total_cmp(&similarity(a)))?.clone();
        Some(UnknownVariable { name, closest, is_near_miss: false })
    };
    names.filter_map(judge).collect()
}

fn collect(command: &Command, prefix: &str, names: &mut Vec<String>) {
    names.extend(command.get_arguments().filter_map(Arg::get_long).map(|flag| variable(prefix, flag)));
    for subcommand in command.get_subcommands() {
        collect(subcommand, &variable(prefix, subcommand.get_name()), names);
    }
}

/// Whether tests use it, or Kubernetes sets it for a service whose name begins with `holdfast`.
fn is_of_surroundings(name: &str) -> bool {
    name.starts_with("TEST_")
        || name.starts_with("SOAK_")
        || name.ends_with("SERVICE_HOST")
        || name.split('_').any(|word| word == "PORT")
}

fn is_of_a_command(name: &str) -> bool {
    let Some((first, rest)) = name.split_once('_') else { return false };
    let is_in = |list: &str| list.split(' ').any(|command| command == first);
    is_in(COMMANDS) || (is_in(COMMAND_GROUPS) && rest.contains('_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn daemon() -> Command {
        let flags =
            ["backend-user", "ca", "cluster", "controller", "files-store", "ip", "runtime", "token-file"];
        Command::new("daemon").args(flags.map(|flag| Arg::new(flag).long(flag)))
    }

    fn judged(command: &Command, name: &str) -> Option<(String, bool)> {
        let found = among(command, [name.to_owned()].into_iter()).pop()?;
        assert_eq!(found.name, name);
        Some((found.closest, found.is_near_miss))
    }

    #[test]
    fn an_unknown_variable_comes_with_the_closest_known_one() {
        for (name, closest, is_near_miss) in [
            ("HOLDFAST_BACKEND_USR", "HOLDFAST_BACKEND_USER", true),
            ("HOLDFAST_CONTROLLERS", "HOLDFAST_CONTROLLER", true),
            ("HOLDFAST_FILES_STROE", "HOLDFAST_FILES_STORE", true),
            ("HOLDFAST_TOKENFILE", "HOLDFAST_TOKEN_FILE", true),
            ("HOLDFAST_RUN_TIME", "HOLDFAST_RUNTIME", true),
            ("HOLDFAST_ip", "HOLDFAST_IP", true),
            ("HOLDFST_CA", "HOLDFAST_CA", true),
            ("HOLDFAST_TLS_CRT", "HOLDFAST_TLS_CERT", false),
            ("HOLDFAST_CLUSTER_NAME", "HOLDFAST_CLUSTER", false),
            ("HOLDFAST_METRICS", "HOLDFAST_METRICS_LISTEN", false),
        ] {
            assert_eq!(judged(&daemon(), name), Some((closest.to_owned(), is_near_miss)), "{name}");
        }
    }

    #[test]
    fn the_command_line_knows_the_flags_of_its_subcommands() {
        let list = Command::new("list").arg(Arg::new("limit").long("limit"));
        let cli = Command::new("holdfast").subcommand(Command::new("keys").subcommand(list));
        assert_eq!(judged(&cli, "HOLDFAST_KEYS_LIST_LIMIT"), None);
        assert_eq!(
            judged(&cli, "HOLDFAST_KEYS_LIST_LIMT"),
            Some(("HOLDFAST_KEYS_LIST_LIMIT".to_owned(), true))
        );
        assert!(judged(&cli, "HOLDFAST_KEYS_LIST_COLOUR").is_some());
    }

    #[test]
    fn variables_of_kubernetes_scripts_tests_and_other_software_are_not_reported() {
        for name in [
            "HOLDFAST_SERVICE_HOST",
            "HOLDFAST_PROXY_SERVICE_PORT_HTTPS",
            "HOLDFAST_PORT",
            "HOLDFAST_PORT_7101_TCP_ADDR",
            "HOLDFAST_NET_PREFIX",
            "HOLDFAST_SEED",
            "HOLDFAST_TEST_S3_BUCKET",
            "HOLDFAST_TOKEN",
            "HOLDFAST_CONFIG",
            "HOLDFAST",
            "holdfast_checkout",
            "RUST_LOG",
        ] {
            assert_eq!(judged(&daemon(), name), None, "{name}");
        }
    }

    #[test]
    fn no_variable_of_the_reference_is_reported() {
        for page in ["flags.md", "backend-variables.md"] {
            let path = format!("{}/../../../docs/reference/{page}", env!("CARGO_MANIFEST_DIR"));
            let text = std::fs::read_to_string(path).unwrap();
            let names: Vec<&str> = text.split('`').filter(|part| part.starts_with("HOLDFAST_")).collect();
            assert!(!names.is_empty(), "{page}");
            let reported = among(&daemon(), names.into_iter().map(str::to_owned));
            assert!(
                reported.is_empty(),
                "add these to OF_OTHERS, or their command to COMMANDS: {reported:?}"
            );
        }
    }
}
