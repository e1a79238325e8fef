//! Generates and edits the text of a machine's settings files, without IO.

use super::args::MachineArgs;
use super::layout::{
    AUTHORITY, BACKEND_USER, BACKUP_CA, BACKUP_ENV, BOOTSTRAP_TOKEN, CA, CLI, CONTROLLER_ENV,
    CONTROLLER_FILES, DRONE_ENV, Layout, PROXY_ENV, STORE_CA, certificate,
};
use super::record::Machine;
use super::variables::{assignment, variable_lines, with_variables, without_variables};
use crate::common::format::shell_word;
use holdfast_api::ControllerUrl;
use holdfast_api::machine::{MachineRole, ProgramToken, drone_name};
use holdfast_api::machines::{API_PORT, IsolationSettings, SharedSettings};
use holdfast_files::CA_VARIABLE;
use holdfast_joining::{Purpose, program_token};
use serde_json::json;
use std::collections::BTreeMap;

pub(crate) const DRONE_METRICS_PORT: u16 = 7180;
pub(crate) const PROXY_METRICS_PORT: u16 = 7190;
pub(super) const ISOLATE_VARIABLE: &str = "HOLDFAST_ISOLATE_BACKENDS";
const INBOUND_VARIABLE: &str = "HOLDFAST_ALLOW_INBOUND";
/// The marker comment above each list of controller URLs that the agent keeps up to date.
pub(super) const KEPT_CURRENT: &str =
    "# `holdfast machines renew` keeps the next line current for as long as this comment is above it.";
pub(crate) const WITH_CONTROLLERS: [&str; 5] = [CONTROLLER_ENV, DRONE_ENV, PROXY_ENV, BACKUP_ENV, CLI];

/// How the machine's controller becomes a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    /// The controller forms a new cluster, for which it accepts the bootstrap token.
    FormsCluster,
    /// The controller asks to be added (`--join`). Used without systemd, where an operator starts it later.
    Asks,
    /// The controller is already a member, or the running `holdfast` command adds it to the cluster.
    Added,
}

pub(crate) struct Plan<'a> {
    pub(crate) layout: &'a Layout,
    pub(crate) args: &'a MachineArgs,
    pub(crate) machine: &'a Machine,
    pub(crate) seed: &'a str,
    pub(crate) shared: &'a SharedSettings,
    pub(crate) controllers: &'a [String],
    pub(crate) is_root: bool,
}

impl Plan<'_> {
    pub(crate) fn files(&self, entry: Entry) -> Vec<(&'static str, String)> {
        let mut files = vec![(CLI, self.cli())];
        if self.machine.has(MachineRole::Controller) {
            files.push((CONTROLLER_ENV, self.controller(entry)));
            files.push((BACKUP_ENV, self.backup()));
        }
        if self.machine.has(MachineRole::Drone) {
            files.push((DRONE_ENV, self.drone()));
        }
        if self.machine.has(MachineRole::Proxy) {
            files.push((PROXY_ENV, self.proxy()));
        }
        files
    }

    /// The cluster's settings for isolation, with this machine's `--isolate-backends` if it was given.
    pub(crate) fn isolation(&self) -> IsolationSettings {
        let is_on = self.args.isolate_backends.unwrap_or(self.shared.isolates_backends());
        IsolationSettings { is_on, ..self.shared.isolation.clone().unwrap_or_default() }
    }

    fn path(&self, name: &str) -> String {
        self.layout.path(name).display().to_string()
    }

    fn urls(&self, variable: &str) -> String {
        format!("{KEPT_CURRENT}\n{}", lines([(variable, self.controllers.join(","))]))
    }

    fn access(&self, token: ProgramToken) -> String {
        self.urls("CONTROLLER") + &lines([("CA", self.path(CA)), ("TOKEN", program_token(self.seed, token))])
    }

    /// Generates `cli.toml` with the machine's most privileged token. Any of its tokens can read the status.
    fn cli(&self) -> String {
        let token = ProgramToken::ALL.into_iter().find(|token| self.machine.has(token.role()));
        let token = token.map(|token| program_token(self.seed, token)).unwrap_or_default();
        // Format the values as JSON, since strings and string arrays are the same in TOML.
        let urls = json!(self.controllers);
        let ca = json!(self.path(CA));
        let token = json!(token);
        format!("{KEPT_CURRENT}\ncontroller = {urls}\nca = {ca}\ntoken = {token}\n")
    }

    fn controller(&self, entry: Entry) -> String {
        let api = self.path(certificate(Purpose::Api));
        let peer = self.path(certificate(Purpose::Peer));
        let [peer_ca, _] = Purpose::Peer.ca_files();
        let always = lines([
            ("LISTEN", self.machine.at(API_PORT).to_string()),
            ("PEER_LISTEN", self.machine.peer_addr()),
            ("AUTH", "tokens".to_owned()),
            ("DEFAULT_CLUSTER", self.shared.cluster()),
            ("DEFAULT_KEY_DOMAIN", self.shared.domain.clone()),
            ("CA", self.path(CA)),
            ("TLS_CERT", api.clone()),
            ("TLS_KEY", api),
            ("PEER_TLS_CERT", peer.clone()),
            ("PEER_TLS_KEY", peer),
            ("PEER_CA", self.path(&format!("{AUTHORITY}/{peer_ca}"))),
            ("AUTHORITY_DIR", self.path(AUTHORITY)),
        ]);
        let files_dir = self.layout.data.join(CONTROLLER_FILES).display().to_string();
        always
            + &lines(self.shared.has_built_in_store().then_some(("FILES_DIR", files_dir)))
            + &match entry {
                Entry::FormsCluster => lines([("BOOTSTRAP_TOKEN_FILE", self.path(BOOTSTRAP_TOKEN))]),
                Entry::Asks => {
                    self.urls("JOIN") + &lines([("TOKEN", program_token(self.seed, ProgramToken::Admin))])
                }
                Entry::Added => String::new(),
            }
    }

    fn backup(&self) -> String {
        let mut text = self.access(ProgramToken::Backups);
        if let Some(store) = &self.shared.files_backup {
            text += &format!("FILES_BACKUP={}\n", shell_word(&store.url));
            text += &variable_lines(&store.variables);
            text += &self.ca_line(store.ca.as_ref(), BACKUP_CA);
        }
        text
    }

    fn drone(&self) -> String {
        let user = match (&self.layout.trial_dir, self.is_root) {
            (None, _) => ("BACKEND_USER", BACKEND_USER),
            (Some(_), true) => ("BACKEND_USER", "nobody"),
            (Some(_), false) => ("SHARED_USER", "true"),
        };
        let mut text = self.access(ProgramToken::Drone)
            + &lines([
                ("CLUSTER", self.shared.cluster()),
                ("NAME", drone_name(&self.machine.name)),
                ("IP", self.machine.address.to_string()),
                ("IP_IS_LOCAL", "true".to_owned()),
                ("METRICS_LISTEN", self.machine.at(DRONE_METRICS_PORT).to_string()),
                ("RUNTIME", self.args.runtime.clone()),
                (user.0, user.1.to_owned()),
                ("ISOLATE_CONTAINERS", "true".to_owned()),
            ]);
        if self.layout.trial_dir.is_none() {
            text += &lines([("SIBLING_CGROUPS", "true".to_owned())]);
        }
        text = with_isolation(&text, &self.isolation());
        text += &lines(self.args.pool.clone().map(|pool| ("POOL", pool)));
        text += &lines((!self.args.labels.is_empty()).then(|| ("LABELS", self.args.labels.join(","))));
        text += &lines(self.shared.files_store.clone().map(|url| ("FILES_STORE", url)));
        text + &variable_lines(&self.shared.store_variables)
            + &self.ca_line(self.shared.store_ca.as_ref(), STORE_CA)
    }

    fn ca_line(&self, ca: Option<&String>, file: &str) -> String {
        variable_lines(&ca.map(|_| (CA_VARIABLE.to_owned(), self.path(file))).into_iter().collect())
    }

    fn proxy(&self) -> String {
        let certificate = self.path(certificate(Purpose::Proxy));
        self.access(ProgramToken::Proxy)
            + &lines([
                ("CLUSTER", self.shared.cluster()),
                ("NAME", format!("px-{}", self.machine.name)),
                ("LISTEN", self.args.proxy_listen.to_string()),
                ("TLS_CERT", certificate.clone()),
                ("TLS_KEY", certificate),
                // Hold requests long enough for a key of the default ttl to restart after its machine dies.
                ("HOLD_TIMEOUT", "90s".to_owned()),
                ("METRICS_LISTEN", self.machine.at(PROXY_METRICS_PORT).to_string()),
            ])
    }
}

/// Formats `HOLDFAST_` settings as lines that systemd and a shell parse identically.
fn lines<'a>(settings: impl IntoIterator<Item = (&'a str, String)>) -> String {
    settings.into_iter().map(|(name, value)| format!("HOLDFAST_{name}={}\n", shell_word(&value))).collect()
}

pub(super) fn with_isolation(text: &str, isolation: &IsolationSettings) -> String {
    let mut new = BTreeMap::from([(ISOLATE_VARIABLE.to_owned(), isolation.is_on.to_string())]);
    // Write the allowed networks even if isolation is off: backends that started earlier are still isolated.
    if !isolation.allow_inbound.is_empty() {
        new.insert(INBOUND_VARIABLE.to_owned(), isolation.allow_inbound.join(","));
    }
    with_variables(&without_variables(text, |name| name == INBOUND_VARIABLE), &new)
}

pub(crate) struct MemberUpdate<'a> {
    /// The member URLs that were added to the settings files automatically, and so may be removed again.
    pub(crate) written: &'a [String],
    pub(crate) members: &'a [String],
}

impl MemberUpdate<'_> {
    /// Returns `listed` with new members added and former ones removed. Keeps other URLs, like a balancer's.
    pub(crate) fn apply_to_list(&self, listed: &[String]) -> Vec<String> {
        let has = |urls: &[String], url: &str| urls.iter().any(|other| comparable(other) == comparable(url));
        let kept = listed.iter().filter(|url| has(self.members, url) || !has(self.written, url));
        kept.chain(self.members.iter().filter(|url| !has(listed, url))).cloned().collect()
    }

    /// Returns the text of a settings file with each marked list updated.
    pub(crate) fn apply_to_settings(&self, text: &str) -> String {
        let mut is_marked = false;
        let updated = |line: &str| {
            let follows_mark = std::mem::replace(&mut is_marked, line.trim() == KEPT_CURRENT);
            let updated = if follows_mark { self.apply_to_line(line) } else { None };
            updated.unwrap_or_else(|| line.to_owned())
        };
        text.split_inclusive('\n').map(updated).collect()
    }

    /// Updates a line that lists controller URLs. Returns `None` if it is current, or is not a plain list.
    fn apply_to_line(&self, line: &str) -> Option<String> {
        let (name, value) = assignment(line)?;
        let listed: Vec<String> = match name {
            "controller" if value.starts_with('[') => serde_json::from_str(value).ok()?,
            "controller" | "HOLDFAST_CONTROLLER" | "HOLDFAST_JOIN" => {
                value.split_terminator(',').map(|url| url.trim().to_owned()).collect()
            }
            _ => return None,
        };
        let urls = self.apply_to_list(&listed);
        if urls == listed || listed.iter().any(|url| url.contains([' ', '\t', '"', '\'', '\\', '$', '`'])) {
            return None;
        }
        Some(match name {
            "controller" => format!("controller = {}\n", json!(urls)),
            _ => format!("{name}={}\n", shell_word(&urls.join(","))),
        })
    }
}

/// Normalizes a URL for comparison, by removing its token and trailing slash.
fn comparable(url: &str) -> String {
    ControllerUrl::parse_socket("controller", url)
        .map_or_else(|_| url.to_owned(), |url| url.as_str().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operators_edit_of_a_marked_list_stays() {
        let update = MemberUpdate { written: &["https://old".into()], members: &["https://new".into()] };
        let marked = |line: &str| format!("{KEPT_CURRENT}\n{line}\n");
        for (before, after) in [
            (r#"controller=["https://lb", "https://old/"]"#, r#"controller = ["https://lb","https://new"]"#),
            ("controller = 'https://lb'", r#"controller = ["https://lb","https://new"]"#),
            (r#"controller = ["https://old","https://t@new"]"#, r#"controller = ["https://t@new"]"#),
        ] {
            assert_eq!(update.apply_to_settings(&marked(before)), marked(after));
        }
        for unchanged in [
            "controller = [\n  'https://old',\n]",
            "controller = 'https://lb' # ours",
            "HOLDFAST_CONTROLLER=https://old,\\\nhttps://lb",
            "HOLDFAST_CONTROLLER=$URLS",
            "HOLDFAST_CONTROLLER=\"https://new, https://lb\"\r",
        ] {
            assert_eq!(update.apply_to_settings(&marked(unchanged)), marked(unchanged));
        }
    }

    #[test]
    fn only_the_marked_lists_of_controllers_are_replaced() {
        let urls = ["https://10.0.0.2:7101".to_owned(), "https://[fd00::3]:7101".to_owned()];
        let update = MemberUpdate { written: &["old".to_owned()], members: &urls };
        let own = "HOLDFAST_CONTROLLER=https://balancer\r\nOTHER=1";
        assert_eq!(update.apply_to_settings(own), own);
        let stray = format!("{KEPT_CURRENT}\nHOLDFAST_TOKEN=a\n");
        assert_eq!(update.apply_to_settings(&stray), stray);
        assert_eq!(
            update.apply_to_settings(&format!(
                "{KEPT_CURRENT}\nHOLDFAST_CONTROLLER=old\n{KEPT_CURRENT}\ncontroller = []\n{own}"
            ),),
            format!(
                "{KEPT_CURRENT}\nHOLDFAST_CONTROLLER='https://10.0.0.2:7101,https://[fd00::3]:7101'\n\
                 {KEPT_CURRENT}\ncontroller = [\"https://10.0.0.2:7101\",\"https://[fd00::3]:7101\"]\n{own}"
            )
        );
    }
}
