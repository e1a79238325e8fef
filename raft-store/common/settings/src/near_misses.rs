//! Finds the variables whose names are misspelt settings.
//!
//! A near miss stops a program, so the rule is narrow. It needs no list of the variables of our other programs,
//! because a test shows that none of them is a near miss.

use super::{PREFIX, variable};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use std::ffi::OsStr;
use strsim::damerau_levenshtein;

/// Returns a line for each of `names` that is a near miss of a setting of `command`. No value is read, since it
/// may be a secret.
pub(crate) fn near_misses(
    command: &Command,
    config_variable: &str,
    names: impl Iterator<Item = String>,
) -> Vec<String> {
    let mut settings = vec![config_variable.to_owned()];
    collect(command, PREFIX, &mut settings);
    let problem = |name: String| {
        // `--config` has a variable for each program. Ignoring the natural guess could address another cluster.
        let is_guessed_config = name == variable(PREFIX, "config") && name != config_variable;
        let meant = if is_guessed_config { config_variable } else { setting_meant(&name, &settings)? };
        Some(format!("the variable {name} is not a setting: rename it to {meant}, or unset it"))
    };
    names.filter_map(problem).collect()
}

/// The natural guess for the variable of a subcommand's `--namespace`. Ignoring it would name another key.
pub(crate) const GUESSED_NAMESPACE: &str = "HOLDFAST_NAMESPACE";

/// Returns a line if the chosen subcommand would use another namespace than `guessed`, the value of
/// [`GUESSED_NAMESPACE`], without a flag that says so. A script may have the variable, and pass it as the flag.
pub(crate) fn ignored_namespace(command: &Command, matches: &ArgMatches, guessed: &OsStr) -> Option<String> {
    let mut prefix = PREFIX.to_owned();
    let mut command = command;
    let mut matches = matches;
    while let Some((name, inner)) = matches.subcommand() {
        prefix = variable(&prefix, name);
        command = command.find_subcommand(name)?;
        matches = inner;
    }
    let id = command.get_arguments().find(|arg| arg.get_long() == Some("namespace"))?.get_id().as_str();
    let is_used = matches.get_raw(id).into_iter().flatten().any(|value| value == guessed);
    (!is_used && matches.value_source(id) != Some(ValueSource::CommandLine)).then(|| {
        let meant = variable(&prefix, "namespace");
        format!("the variable {GUESSED_NAMESPACE} is not a setting: give --namespace, rename it to {meant}, or unset it")
    })
}

fn collect(command: &Command, prefix: &str, names: &mut Vec<String>) {
    names.extend(command.get_arguments().filter_map(Arg::get_long).map(|flag| variable(prefix, flag)));
    names.extend(command.get_arguments().filter_map(|arg| Some(arg.get_env()?.to_str()?.to_owned())));
    for subcommand in command.get_subcommands() {
        collect(subcommand, &variable(prefix, subcommand.get_name()), names);
    }
}

fn setting_meant<'a>(name: &str, settings: &'a [String]) -> Option<&'a String> {
    let upper = name.to_uppercase();
    let (prefix, rest) = upper.split_once('_')?;
    if !is_within(1, prefix, PREFIX) || is_foreign(&upper) || settings.iter().any(|setting| setting == name) {
        return None;
    }
    let near = settings.iter().filter_map(|setting| {
        let own = setting.strip_prefix(PREFIX)?.strip_prefix('_')?;
        // A further word, as in `HOLDFAST_CONTROLLER_A`, is no typing error.
        let is_extended = rest.strip_prefix(own).is_some_and(|more| more.len() > 1 && more.starts_with('_'));
        (!is_extended && is_within(edits_max(own), rest, own))
            .then(|| (damerau_levenshtein(rest, own), setting))
    });
    near.min().map(|(_, setting)| setting)
}

/// The shorter a setting's name, the more real words are near it: `PID` and `IP` are one edit from `ID`.
fn edits_max(setting: &str) -> usize {
    match setting.len() {
        ..4 => 0,
        4..10 => 1,
        10.. => 2,
    }
}

/// The lengths are compared first, so that a long name costs nothing.
fn is_within(edits: usize, given: &str, known: &str) -> bool {
    given.len().abs_diff(known.len()) <= edits && damerau_levenshtein(given, known) <= edits
}

/// Whether Kubernetes or a Docker link may have derived the name from a service's, or a script has numbered it.
fn is_foreign(name: &str) -> bool {
    name.ends_with("_PORT") || name.ends_with("_NAME") || name.contains(|c: char| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Variables that the reference lacks: hidden flags, and those of builds, tests, deploy files and earlier
    /// releases. The settings files of `init` and `join` have only flags.
    const UNLISTED: &str = "CONFIG INITIAL_CLUSTER TEMPLATES_ROLL_SETTLE TEMPLATES_ROLL_TIMEOUT CC COMMIT CXX DEB \
        GIT_HASH IMAGE KEEP NET_PREFIX SCHEME SEED SOAK_HOURS STARTS TEST_PROGRAMS TEST_RELOAD_MS TEST_SEED";

    fn page(name: &str) -> String {
        std::fs::read_to_string(format!("{}/../../../docs/reference/{name}", env!("CARGO_MANIFEST_DIR")))
            .unwrap()
    }

    fn variables(text: &str) -> BTreeSet<String> {
        text.split('`').filter(|part| part.starts_with("HOLDFAST_")).map(str::to_owned).collect()
    }

    /// The settings of the command line, the controller, the drone and the proxy.
    fn programs() -> [Vec<String>; 4] {
        let page = page("flags.md");
        let sections = page.split("\n## holdfast-").map(|section| Vec::from_iter(variables(section)));
        Vec::from_iter(sections).try_into().unwrap()
    }

    fn assert_left_alone(names: impl IntoIterator<Item = String>) {
        let programs = programs();
        for name in names {
            for settings in &programs {
                assert_eq!(setting_meant(&name, settings), None, "{name}");
            }
        }
    }

    #[test]
    fn a_near_miss_is_matched_with_the_setting_that_was_meant() {
        let [cli, controller, drone, proxy] = programs();
        for (settings, name, meant) in [
            (&drone, "HOLDFAST_BACKEND_USR", "BACKEND_USER"),
            (&drone, "HOLDFAST_ISOLATE_BAKEND", "ISOLATE_BACKENDS"),
            (&drone, "HOLDFAST_FILES_STROE", "FILES_STORE"),
            (&drone, "HOLDFAST_RUN_TIME", "RUNTIME"),
            (&drone, "HOLDFAST_ip", "IP"),
            (&controller, "HOLDFST_CA", "CA"),
            (&controller, "HOLDFAST_AUHT", "AUTH"),
            (&controller, "HOLDFAST_DATA-DIR", "DATA_DIR"),
            (&proxy, "HOLDFAST_TLS_CRT", "TLS_CERT"),
            (&proxy, "HOLDFAST_TOKENFILE", "TOKEN_FILE"),
            (&cli, "HOLDFAST_CONTROLLERS", "CONTROLLER"),
            (&cli, "HOLDFAST_RUN_NAME_SPACE", "RUN_NAMESPACE"),
        ] {
            assert_eq!(setting_meant(name, settings), Some(&variable(PREFIX, meant)), "{name}");
        }
    }

    #[test]
    fn no_variable_of_ours_is_a_near_miss_for_any_program() {
        let listed = variables(&(page("flags.md") + &page("backend-variables.md")));
        assert!(listed.len() > 400, "{listed:?}");
        assert_left_alone(listed.into_iter().chain(UNLISTED.split(' ').map(|name| variable(PREFIX, name))));
    }

    #[test]
    fn no_variable_that_kubernetes_or_a_docker_link_adds_is_a_near_miss() {
        let services = "holdfast holdfast1 holdfast-0 holdfast-controller holdfast-controller-1 holdfast-drone \
            holdfast-proxy holdfast-peers holdfast-log holdfast-metrics holdfast-unit holdfast-dev-case";
        let suffixes = "SERVICE_HOST SERVICE_PORT SERVICE_PORT_HTTPS PORT PORT_8080_TCP PORT_8080_TCP_ADDR \
            PORT_8080_TCP_PORT PORT_53_UDP_PROTO NAME ENV_CA ENV_HOLDFAST_TOKEN";
        for service in services.split(' ') {
            let prefix = service.replace('-', "_").to_uppercase();
            assert_left_alone(suffixes.split(' ').map(|suffix| variable(&prefix, suffix)));
        }
    }

    #[test]
    fn a_scripts_own_variables_are_no_near_misses() {
        let own = "PID UID VIP CI DB URL LOGS VERSION RELEASE HOME CLIENT_ID CLUSTER_ID TOKEN2 CONTROLLER_A";
        assert_left_alone(own.split(' ').map(|name| variable(PREFIX, name)));
        assert_left_alone(["HOLDFAST", "HOLDFAST2_TOKEN", "holdfast_checkout", "TOKENS"].map(str::to_owned));
    }

    #[test]
    fn a_guessed_namespace_is_refused_only_where_it_would_be_ignored() {
        let run = Command::new("run").arg(Arg::new("space").long("namespace").default_value("own"));
        let command = Command::new("p").subcommand(run).subcommand(Command::new("status"));
        let problem = |line: &str, guessed: &str| {
            ignored_namespace(&command, &command.clone().get_matches_from(line.split(' ')), guessed.as_ref())
        };
        assert!(problem("p run", "a").unwrap().contains("HOLDFAST_RUN_NAMESPACE"));
        for (line, guessed) in [("p run --namespace b", "a"), ("p run", "own"), ("p status", "a")] {
            assert_eq!(problem(line, guessed), None, "{line}");
        }
    }

    #[test]
    fn the_file_a_subcommands_flag_and_a_second_variable_are_settings_too() {
        let store = Arg::new("store").long("store").env("HOLDFAST_FILES_STORE");
        let command = Command::new("p")
            .arg(Arg::new("log").long("log").env("RUST_LOG"))
            .subcommand(Command::new("export").arg(store));
        let names = ["HOLDFAST_CLI_CONFG", "HOLDFAST_EXPORT_STOR", "HOLDFAST_FILE_STORE", "RUST_LOGS"];
        let problems = near_misses(&command, "HOLDFAST_CLI_CONFIG", names.into_iter().map(str::to_owned));
        assert_eq!(problems.len(), 3, "{problems:?}");
    }

    #[test]
    fn the_natural_guess_for_the_variable_of_the_settings_file_is_refused() {
        let names = [variable(PREFIX, "config"), "HOLDFAST_CLI_CONFIG".to_owned()];
        let problems = near_misses(&Command::new("p"), "HOLDFAST_CLI_CONFIG", names.into_iter());
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains("rename it to HOLDFAST_CLI_CONFIG"), "{problems:?}");
    }
}
