//! The users of templates: an operator who stores them and keeps, suspends and revokes keys, and visitors with key URLs.

use super::clients::{KEYS, key_name};
use super::fleet::TEMPLATE_BYTES;
use super::registration::DRONE_CLUSTER;
use super::{MS, SECOND, World};
use crate::controller::start_if_free;
use crate::dice::Dice;
use crate::invariants::observe;
use crate::runtime::spawn_in;
use holdfast_api::{KeyConfig, TerminationKind, TerminationReason};
use holdfast_state::backends::Launch;
use holdfast_state::log::Command;
use holdfast_state::starts::Starter;
use holdfast_state::templates::Template;
use holdfast_types::{AccessGrant, AccessRole};
use serde_json::json;
use std::time::Duration;

const TEMPLATES: [&str; 2] = ["t", "tt"];
/// The name of the access token that issues key URLs.
const ISSUER: &str = "web";
/// This key is kept most of the time.
pub(super) const KEPT: usize = KEYS + 1;
/// This one seldom is, and the program competes for it.
const VISITED: usize = KEYS;
/// Longest pause between two actions.
const PAUSE_NS_MAX: u64 = 6 * SECOND;
/// A key URL is used at most this long after it was issued, and may expire sooner.
const USE_MS_MAX: u64 = 10_000;

/// The keys that are started from templates.
pub fn template_keys() -> [String; 2] {
    [KEPT, VISITED].map(key_name)
}

pub(super) fn key(number: usize) -> KeyConfig {
    KeyConfig { name: key_name(number), ..KeyConfig::default() }
}

impl World {
    pub(super) fn use_templates(&mut self) {
        let host = self.dice.index(self.hosts.len());
        let controller = self.hosts[host].controller().filter(|it| it.serves());
        if let Some(now_ms) = controller.map(|it| it.state.cluster_time_ms()) {
            let number = if self.dice.chance(500) { KEPT } else { VISITED };
            let template = TEMPLATES[usize::from(self.dice.chance(300))];
            // While invariant 13 is checked, a kept key is mostly left alone.
            let permille = if self.phase.is_some() || self.heals_since.is_some() { 50 } else { 400 };
            if self.dice.chance(permille) {
                self.change(number, template);
            } else {
                self.set_up(host, number, template);
            }
            self.issue_url(number, template, now_ms);
        }
        let pause_ns = self.dice.below(PAUSE_NS_MAX);
        self.after(pause_ns, Self::use_templates);
    }

    pub(super) fn order(&mut self, host: usize, command: Command) {
        self.note(|| format!("the operator proposes {command:?}"));
        self.propose_and_forget(host, command);
    }

    pub(super) fn draw_template(&mut self) -> Template {
        let mut template = Template {
            cluster: DRONE_CLUSTER.to_owned(),
            launch: Launch::from_json(json!({"command": ["backend"]}).to_string()),
            lifetime_limit_seconds: self.dice.chance(300).then_some(20),
            ttl_ms: self.formation.draw_ttl_ms(&mut self.dice),
            key_domain: Some("keys".to_owned()),
            ..Template::default()
        };
        if self.options.broken_drone.is_some() {
            let limits = json!({"memory_limit_bytes": TEMPLATE_BYTES});
            template.launch =
                Launch::from_json(json!({"command": ["backend"], "resource_limits": limits}).to_string());
            // All versions have one ttl, so that the invariants know it whichever version a start gets.
            template.ttl_ms = self.formation.draw_ttl_ms(&mut Dice::new(!self.options.seed));
        }
        template
    }

    fn put(&mut self, name: &str) -> Command {
        Command::PutTemplate { name: name.to_owned(), template: Box::new(self.draw_template()) }
    }

    /// Proposes what is missing in a new or restored cluster, or after a [change](Self::change).
    fn set_up(&mut self, host: usize, number: usize, template: &str) {
        let key = key(number);
        let must_be_kept = number == KEPT;
        let issuer = Command::CreateAccessToken {
            digest: self.number().to_string(),
            name: ISSUER.to_owned(),
            grant: AccessGrant { role: AccessRole::Connect, drone: None, namespace: None },
            expires_in_ms: None,
            templates: Some(TEMPLATES.map(str::to_owned).into()),
        };
        let allow = Command::SetAllowRenew { namespace: String::new(), name: key.name.clone(), allow: true };
        let keep = Command::Keep { key: key.clone(), template: must_be_kept.then(|| template.to_owned()) };
        let put = self.put(template);
        let missing = observe(|it| {
            let rules = &it.starts_are_allowed.rules;
            [
                (!rules.templates.contains_key(template)).then_some(put),
                rules.issuers.is_empty().then_some(issuer),
                rules.suspended.contains(&key.name).then_some(allow),
                (rules.kept.contains_key(&key.name) != must_be_kept).then_some(keep),
            ]
        });
        missing.into_iter().flatten().for_each(|command| self.order(host, command));
    }

    fn change(&mut self, number: usize, template: &str) {
        let namespace = String::new();
        let name = key_name(number);
        let command = match self.dice.below(10) {
            0 => self.put(template),
            1 => Command::DeleteTemplate { name: template.to_owned() },
            2 => Command::Keep { key: key(number), template: Some(template.to_owned()) },
            3 => Command::Keep { key: key(number), template: None },
            4 => Command::SetAllowRenew { namespace, name, allow: false },
            5 | 6 => Command::RevokeKeyTokens {
                namespace,
                name,
                user: self.draw_user(),
                issuer: None,
                closes: false,
            },
            7 => Command::RevokeAccessToken { name: ISSUER.to_owned() },
            _ => {
                let Some(backend_id) = observe(|it| it.exclusion.running(&name).map(str::to_owned)) else {
                    return;
                };
                Command::Terminate {
                    backend_id,
                    kind: TerminationKind::Soft,
                    reason: TerminationReason::External,
                }
            }
        };
        let host = self.dice.index(self.hosts.len());
        self.order(host, command);
    }

    fn draw_user(&mut self) -> Option<String> {
        self.dice.pick(&[None, Some("ann"), Some("bob")]).flatten().map(str::to_owned)
    }

    /// A visitor gets a key URL, and uses it through two proxies. One in ten connects by template instead.
    fn issue_url(&mut self, number: usize, template: &'static str, now_ms: u64) {
        let url = Starter::Url {
            user: self.draw_user(),
            issuer: observe(|it| it.starts_are_allowed.rules.issuers.get(ISSUER).cloned()),
            issued_index: observe(|it| it.answers_are_current.read_begins()),
            expires_at_ms: now_ms + self.dice.below(5 * USE_MS_MAX),
        };
        let by = if self.dice.chance(100) { Starter::Connect { is_generated: false } } else { url };
        // A use at once races with the operator's last change.
        let in_ns = if self.dice.chance(500) { 0 } else { self.dice.below(USE_MS_MAX) * MS };
        self.after(in_ns, move |world| (0..2).for_each(|_| world.visit(number, template, by.clone())));
    }

    fn visit(&mut self, number: usize, template: &'static str, by: Starter) {
        // Visitors would hide a leader that starts nothing.
        if number == KEPT && (self.phase.is_some() || self.heals_since.is_some()) {
            return;
        }
        let delay = Duration::from_nanos(self.straggles().unwrap_or_else(|| self.dice.below(20 * MS)));
        let Some(running) = &self.hosts[self.dice.index(self.hosts.len())].running else { return };
        let Some(controller) = running.controller.clone() else { return };
        spawn_in(running.process, async move {
            start_if_free(&controller, key(number), template, by, delay).await;
        });
    }
}
