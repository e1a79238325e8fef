//! Tips for mistyped commands: those that people guess, or know from etcdctl, kamal, fly, kubectl and docker.

use crate::spellings::word_after_wait;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};
use holdfast_api::lease::parse_duration_ms;

const RUN: &str = "run KEY -- COMMAND";
/// Commands that users try in order to store a value, which Holdfast does not support.
const VALUE_WORDS: [&str; 5] = ["put", "set", "txn", "keys put", "keys set"];

/// Maps guessed commands to real ones; the longest matching prefix of the command line wins. A guess that
/// differs from a real command only by its group or by one of the [`SYNONYMS`] needs no row.
const GUESSES: &[(&[&str], &[&str])] = &[
    (&["status", "health", "info", "endpoint", "cluster-info", "cluster health"], &["cluster status"]),
    (&["dev status", "alarm list", "leader", "cluster leader", "top"], &["cluster status"]),
    (&["member", "member list", "members", "controllers", "cluster list"], &["cluster members"]),
    (&["member add", "cluster join"], &["cluster add"]),
    (&["member remove"], &["cluster remove"]),
    (&["move-leader"], &["cluster transfer-leader"]),
    (&["node", "nodes", "get nodes", "server", "servers"], &["machines list", "drones list"]),
    (&["cordon"], &["drones drain"]),
    (&["uncordon"], &["drones undrain"]),
    (&["up", "serve", "compose", "dev up", "dev start", "dev stop", "dev down"], &["dev"]),
    (&["setup", "install", "bootstrap"], &["init", "dev"]),
    (&["failover", "cluster failover"], &["dev kill", "cluster drill"]),
    (&["backup", "backups", "cluster backup"], &["snapshot save", "files backup"]),
    (&["snapshot create"], &["snapshot save"]),
    (&["snapshot list"], &["files status", "files generations"]),
    (&["user", "users", "role", "auth", "login"], &["tokens create"]),
    (&["lock", "locks", "elect"], &[RUN, "lock acquire"]),
    (&["lease", "leases", "keys acquire", "keys lock"], &["lock acquire", RUN]),
    (&["lease keep-alive", "renew", "keys renew"], &["lock renew"]),
    (&["lease revoke", "unlock", "lock unlock", "keys release"], &["lock release"]),
    (&["lock delete"], &["lock release", "keys stop"]),
    (&["lock list", "lease list", "locks list", "list"], &["keys list"]),
    (&["lock show", "lock status", "lease timetolive", "show"], &["keys show"]),
    (&["lock watch"], &["keys watch"]),
    (&VALUE_WORDS, &["lock acquire"]),
    (&["delete", "destroy"], &["keys delete"]),
    (&["stop", "kill", "down", "keys kill", "app stop"], &["keys stop", "backends terminate"]),
    (&["backends stop", "backends kill", "backends delete"], &["backends terminate"]),
    (&["start", "create", "spawn", "keys start", "keys create", "backends start"], &["connect"]),
    (&["ps", "pods", "get pods", "container", "containers", "app containers"], &["backends list"]),
    (&["logs", "log", "tail", "app logs", "dev logs", "templates logs"], &["keys logs", "backends logs"]),
    (&["exec", "ssh", "shell", "attach", "app exec", "backends exec"], &["keys exec"]),
    (&["open", "expose", "port-forward"], &["keys url"]),
    (&["secret", "secrets", "config"], &["keys env"]),
    (&["scale"], &["keys keep"]),
    (&["launch", "new", "templates create"], &["templates new", "templates put"]),
    (&["deploy", "redeploy", "apply", "push", "rollout", "templates apply"], &["templates deploy"]),
    (&["rollout undo"], &["templates rollback"]),
    (&["rollout restart"], &["keys restart"]),
    (&["releases", "history", "rollout history"], &["templates history", "files history"]),
    (&["app", "apps", "images", "deployments", "get deployments"], &["templates list"]),
    (&["volume", "volumes"], &["files list"]),
    (&["cp", "files cp", "files cat"], &["files export", "files import"]),
    (&["domain", "domains", "ingress"], &["hosts list"]),
    (&["version"], &["--version"]),
];

/// Groups of synonymous verbs. `GUESSES` uses the first verb of each group.
const SYNONYMS: [&[&str]; 4] = [
    &["list", "ls"],
    &["show", "get", "describe", "inspect", "info", "status"],
    &["delete", "del", "rm", "remove", "revoke"],
    &["create", "add", "new"],
];

/// Returns true if `word` is probably meant as a subcommand rather than as an argument.
pub(crate) fn is_verb(word: &str) -> bool {
    let others =
        ["help", "check", "verify", "view", "init", "generate", "issue", "renew", "rotate", "install"];
    others.contains(&word) || !synonyms(word).is_empty()
}

/// Adds "did you mean" tips to clap's error. `words` are the arguments before any `--`.
pub(crate) fn with_tips(mut error: Error, program: &Command, words: &[&str]) -> Error {
    if error.kind() == ErrorKind::ArgumentConflict {
        return with_typed_conflicts(error, words);
    }
    let wrong =
        match (error.kind(), error.get(ContextKind::InvalidSubcommand), error.get(ContextKind::InvalidArg)) {
            (ErrorKind::InvalidSubcommand, Some(ContextValue::String(word)), _)
            | (ErrorKind::UnknownArgument, _, Some(ContextValue::String(word))) => word.clone(),
            _ => return error,
        };
    let mut command = program;
    let mut typed = Vec::new();
    let mut rest = words.iter().copied();
    for word in rest.by_ref().take_while(|word| *word != wrong) {
        if let Some(inner) = command.find_subcommand(word) {
            command = inner;
            typed.push(word);
        }
    }
    let tips = if error.kind() == ErrorKind::InvalidSubcommand {
        let depth = typed.len();
        typed.push(&wrong);
        typed.extend(rest.next());
        let mut lines = meant(program, &typed, depth);
        if lines.is_empty() {
            // Nothing matched, so retry without the unknown word. It may be a key, as in `etcdctl lock KEY`.
            lines = from_table(&typed[..depth]);
        } else {
            error.remove(ContextKind::SuggestedSubcommand);
        }
        let has_value = VALUE_WORDS.contains(&typed[..=depth].join(" ").as_str());
        let note = has_value.then(|| "a key has a holder, and no value".to_owned());
        note.into_iter().chain(lines.iter().map(|line| described(program, line))).collect()
    } else if typed == ["restore"] && !wrong.starts_with('-') {
        ["files restore", "snapshot restore"].map(|line| described(program, line)).into()
    } else {
        Vec::from_iter(argument_tip(command, words, &wrong))
    };
    if !tips.is_empty() {
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(tips.into_iter().map(Into::into).collect()),
        );
    }
    error
}

/// Narrows a conflict error, in which clap lists every flag of a group, to the flags that were typed.
fn with_typed_conflicts(mut error: Error, words: &[&str]) -> Error {
    let Some(ContextValue::Strings(all)) = error.get(ContextKind::PriorArg) else { return error };
    let name = |text: &str| text.split([' ', '[', '=']).next().map(str::to_owned);
    let is_typed = |shown: &&String| words.iter().any(|word| name(word) == name(shown));
    let typed: Vec<String> = all.iter().filter(is_typed).cloned().collect();
    match typed.as_slice() {
        [] => None,
        [one] => error.insert(ContextKind::PriorArg, ContextValue::String(one.clone())),
        _ => error.insert(ContextKind::PriorArg, ContextValue::Strings(typed)),
    };
    error
}

fn argument_tip(command: &Command, words: &[&str], wrong: &str) -> Option<String> {
    let wait = command.get_arguments().find(|arg| arg.get_long() == Some("wait"));
    if wait.is_some_and(|wait| wait.get_action().takes_values()) && word_after_wait(words) == Some(wrong) {
        return parse_duration_ms("wait", wrong).err().map(|error| format!("--{error}"));
    }
    if command.get_name() == "rollback" && wrong.parse::<u64>().is_ok() {
        return Some(format!("give the version as --to {wrong}"));
    }
    let takes_command = command.get_arguments().any(clap::Arg::is_last_set);
    (takes_command && !wrong.starts_with("--"))
        .then(|| "put -- before the command and its arguments".to_owned())
}

/// Suggests commands for the unknown word `typed[depth]`. The words before it are real commands.
fn meant(program: &Command, typed: &[&str], depth: usize) -> Vec<String> {
    let (group, rest) = typed.split_at(depth);
    let attempts = match (group, rest) {
        ([], [first, second]) => vec![
            from_table(typed),
            in_group(program, first, second),
            // kubectl puts the verb first, and uses `get` for listing.
            in_group(program, second, if *first == "get" { "list" } else { first }),
            from_table(&[first]),
            in_any_group(program, first),
        ],
        ([], [word]) => vec![from_table(typed), in_any_group(program, word)],
        ([group], [word, ..]) => vec![from_table(&[group, word]), in_group(program, group, word)],
        _ => Vec::new(),
    };
    attempts.into_iter().find(|found| !found.is_empty()).unwrap_or_default()
}

fn synonyms(word: &str) -> &'static [&'static str] {
    SYNONYMS.into_iter().find(|row| row.contains(&word)).unwrap_or_default()
}

fn from_table(typed: &[&str]) -> Vec<String> {
    let plain: Vec<&str> = typed.iter().map(|word| *synonyms(word).first().unwrap_or(word)).collect();
    let row =
        |words: &[&str]| GUESSES.iter().find(|(guesses, _)| guesses.contains(&words.join(" ").as_str()));
    let meant = row(typed).or_else(|| row(&plain)).map(|(_, meant)| *meant);
    meant.unwrap_or_default().iter().map(|line| (*line).to_owned()).collect()
}

/// Finds the subcommand of `group` named `verb` or a synonym. `group` may be in the singular.
fn in_group(program: &Command, group: &str, verb: &str) -> Vec<String> {
    let group = program.find_subcommand(group).or_else(|| program.find_subcommand(format!("{group}s")));
    let Some(group) = group else { return Vec::new() };
    let name =
        [verb].iter().chain(synonyms(verb)).copied().find(|name| group.find_subcommand(name).is_some());
    Vec::from_iter(name.map(|name| format!("{} {name}", group.get_name())))
}

fn in_any_group(program: &Command, verb: &str) -> Vec<String> {
    let groups = program.get_subcommands().filter(|group| group.find_subcommand(verb).is_some());
    groups.map(|group| format!("{} {verb}", group.get_name())).collect()
}

fn find<'a>(program: &'a Command, line: &str) -> Option<&'a Command> {
    let mut names = line.split(' ').take_while(|word| word.starts_with(char::is_lowercase)).peekable();
    names.peek()?;
    names.try_fold(program, |command, name| command.find_subcommand(name))
}

/// Formats a suggested command, followed by the first clause of its help.
fn described(program: &Command, line: &str) -> String {
    let about = find(program, line).and_then(Command::get_about).map(ToString::to_string);
    match about.as_deref().and_then(|about| about.split([';', '.']).next()) {
        Some(clause) => format!("holdfast {line}    # {clause}"),
        None => format!("holdfast {line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, read};
    use clap::CommandFactory;

    fn refusal(line: &str) -> String {
        read(["holdfast"].into_iter().chain(line.split(' ')), |_| None).unwrap_err().to_string()
    }

    #[test]
    fn each_guess_of_the_table_names_real_commands_and_no_similar_one() {
        let program = Cli::command();
        for (guesses, meant) in GUESSES {
            for line in *meant {
                assert!(line.starts_with("--") || find(&program, line).is_some(), "{line} is no command");
                for guess in *guesses {
                    let said = refusal(&format!("{guess} nightly"));
                    assert!(said.contains(&format!("tip: holdfast {line}")), "{guess}: {said}");
                    assert!(!said.contains("similar"), "{guess}: {said}");
                }
            }
        }
    }

    #[test]
    fn a_synonym_a_missing_group_or_another_order_is_recognized() {
        for (guess, tip) in [
            ("--timeout 1s status", "holdfast cluster status"),
            ("help status", "holdfast cluster status"),
            ("rollback app", "holdfast templates rollback"),
            ("templates rollback app 7", "give the version as --to 7"),
            ("drain dr-1", "holdfast drones drain"),
            ("lock --json ls", "holdfast keys list"),
            ("keys get k", "holdfast keys show"),
            ("hosts rm a.example", "holdfast hosts remove"),
            ("snapshot status f", "holdfast snapshot inspect"),
            ("get keys", "holdfast keys list"),
            ("describe template app", "holdfast templates show"),
            ("machine ls", "holdfast machines list"),
            ("put k v", "a key has a holder, and no value"),
            ("lock aquire k", "a similar subcommand exists: 'acquire'"),
            ("lock release-job", "holdfast run KEY -- COMMAND"),
            ("restore notes", "holdfast files restore"),
            ("run nightly ./job", "put -- before the command"),
            ("keys exec k ls", "put -- before the command"),
            ("lock acquire k --wait long", "--wait has \"long\", which is not a duration"),
        ] {
            let said = refusal(guess);
            assert!(said.contains(&format!("tip: {tip}")), "{guess}: {said}");
        }
    }
}
