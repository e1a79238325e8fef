//! Commands that change the shared settings. Each writes a new version on this controller, from which the
//! other machines fetch it, and waits until every machine reports that it has applied it.

use super::new_domain::wait_for_certificates;
use crate::common::format::clean;
use crate::common::{CliError, Out, confirm, failed, progress};
use crate::machine::args::{DirArgs, domain};
use crate::machine::checks::{failure, refused, verdict};
use crate::machine::layout::{AUTHORITY, BACKUP_CA, BACKUP_ENV, CA, DRONE_ENV, Layout, PROXY_CA, STORE_CA};
use crate::machine::record::Machine;
use crate::machine::services::has_systemd;
use crate::machine::shared::write_authority;
use crate::machine::store::{CREDENTIALS, StoreAccess, StoreProbe, merged};
use clap::Subcommand;
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::{MachineInfo, SettingsVersion};
use holdfast_client::Client;
use holdfast_joining::{AuthorityDir, RotationStep};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const POLL: Duration = Duration::from_millis(500);
/// Timeout for all machines to apply new settings. In the largest clusters they report once a minute.
const SPREAD_DEADLINE: Duration = Duration::from_secs(5 * 60);
/// The shorter timeout that applies if every machine that is behind has a problem or has sent no report.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const WILL_FOLLOW: &str =
    "The others have the change, and these take it by themselves once they can.";
const RUN_AGAIN: &str = "The cluster can stay like this. Repair or remove them, and run this again.";
pub(crate) const SAVE_ARCHIVE: &str =
    "Run `holdfast machines save-settings FILE` again; a restore cannot use an earlier archive.";

#[derive(Debug, Subcommand)]
pub(crate) enum ChangeCommand {
    /// Move new URLs to another domain; URLs under earlier domains keep working
    #[command(
        after_help = "Point *.DOMAIN at the proxies first. Run it on a controller's machine, and again if it is interrupted."
    )]
    SetDomain {
        /// The new domain
        #[arg(value_parser = domain)]
        domain: String,
        /// Stop once proxy-ca.pem also has the CA for the new domain, so that clients can be given it first
        #[arg(long)]
        prepare: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        place: DirArgs,
    },
    /// Replace the cluster's three CAs and all certificates, while everything keeps running
    #[command(after_help = "Run it on a controller's machine, and again if it is interrupted.")]
    RotateCa {
        /// Stop once ca.pem and proxy-ca.pem have both the old and the new CA, so that clients can be given
        /// them first
        #[arg(long)]
        prepare: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        place: DirArgs,
    },
    /// Give all machines the S3 credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; backends keep
    /// running
    #[command(
        after_help = "Run it on a controller's machine. Keep the old credentials valid until it has succeeded."
    )]
    RotateCredentials {
        /// Replace the credentials of --files-backup instead of those of --files-store
        #[arg(long)]
        backup: bool,
        #[command(flatten)]
        place: DirArgs,
    },
}

pub(super) async fn run(client: &Client, command: ChangeCommand, out: &Out) -> Result<(), CliError> {
    let text = match command {
        ChangeCommand::SetDomain { domain, prepare, yes, place } => {
            Change::begin(client, &place, out).await?.set_domain(&domain, prepare, yes).await?
        }
        ChangeCommand::RotateCa { prepare, yes, place } => {
            Change::begin(client, &place, out).await?.rotate_cas(prepare, yes).await?
        }
        ChangeCommand::RotateCredentials { backup, place } => {
            Change::begin(client, &place, out).await?.rotate_credentials(backup).await?
        }
    };
    out.result(&json!({"updated": true}), &text)
}

pub(crate) struct Change<'a> {
    client: &'a Client,
    pub(crate) layout: Layout,
    /// This machine's copy of the CAs and the shared settings.
    pub(crate) authority: AuthorityDir,
    out: &'a Out,
}

impl<'a> Change<'a> {
    pub(crate) async fn begin(client: &'a Client, place: &DirArgs, out: &'a Out) -> Result<Self, CliError> {
        let layout = Layout::new(place)?;
        let machine = Machine::read_existing(&layout)?;
        if !machine.has(MachineRole::Controller) {
            return Err(failed!("run this command on a controller's machine"));
        }
        let authority = AuthorityDir::read(&layout.path(AUTHORITY)).map_err(CliError::Failed)?;
        authority.check_domains().map_err(CliError::Failed)?;
        let machines = client.list_machines().await?;
        let name = &machine.name;
        if !machines.iter().any(|known| known.name == *name && known.address == machine.address.to_string()) {
            return Err(failed!("the controllers that this command reaches do not know the machine {name}"));
        }
        let change = Self { client, layout, authority, out };
        change.check_newest(&machines)?;
        Ok(change)
    }

    async fn set_domain(mut self, domain: &str, prepare: bool, yes: bool) -> Result<String, CliError> {
        let proxy_ca = self.layout.path(PROXY_CA).display().to_string();
        let old_ca = self.authority.cas.proxy.certificate.clone();
        let first = self.authority.clone().move_to(domain).map_err(CliError::Failed)?;
        if !prepare && !yes && first.is_some_and(|(step, _)| step == RotationStep::Trust) {
            let risk = format!(
                "Unless the proxies have a public certificate, clients fail until they have the new {proxy_ca}, also with earlier \
                 URLs. With --prepare you can give it to them first."
            );
            confirm(&risk, "Change the domain now?", "to change the domain now", self.out)?;
        }
        loop {
            let machines = self.spread(RUN_AGAIN).await?;
            let Some((step, next)) = self.authority.clone().move_to(domain).map_err(CliError::Failed)? else {
                break;
            };
            if prepare && step != RotationStep::Trust {
                return Ok(format!(
                    "{proxy_ca} has the CA for {domain} too. Give it to clients, and run this again without --prepare."
                ));
            }
            if step == RotationStep::Announce {
                wait_for_certificates(self.client, &self.authority.settings.domain, domain, self.out).await?;
            }
            let lacks = |machine: &&MachineInfo| {
                machine.report.iter().any(|it| it.missing_domains.iter().any(|it| it == domain))
            };
            let lacking = Vec::from_iter(machines.iter().filter(lacks).map(|machine| machine.name.as_str()));
            if step == RotationStep::Announce && !lacking.is_empty() {
                return Err(failed!(
                    "URLs have not changed yet, since the proxies of {} have no certificate for *.{domain}. Install one that covers \
                     both domains, and run this again",
                    lacking.join(", ")
                ));
            }
            self.take(step, next).await?;
        }
        let mut text = format!(
            "new URLs are under {domain}; earlier ones keep working while their names lead to the proxies."
        );
        if old_ca != self.authority.cas.proxy.certificate {
            text += &format!("\nClients that trust {proxy_ca} need the new file.");
        }
        Ok(format!("{text}\n{SAVE_ARCHIVE}"))
    }

    async fn rotate_cas(mut self, prepare: bool, yes: bool) -> Result<String, CliError> {
        let files =
            format!("{} and {}", self.layout.path(CA).display(), self.layout.path(PROXY_CA).display());
        if !prepare && !yes && !self.authority.is_rotating() {
            let risk = format!(
                "Clients with a copy of {files} fail until they have the new ones, and so do join tokens. With --prepare you can give \
                 clients the new CAs first."
            );
            confirm(&risk, "Replace the CAs now?", "to replace the CAs now", self.out)?;
        }
        let mut text = format!("the CAs are replaced. Give clients the new {files}.");
        if self.authority.is_rotating() {
            text += "\nAn earlier run has made them. If a controller's machine was stolen since then, rotate them once more.";
        }
        loop {
            self.spread(RUN_AGAIN).await?;
            let (step, next) = self.authority.clone().rotate_cas().map_err(CliError::Failed)?;
            if prepare && step != RotationStep::Trust {
                return Ok(format!(
                    "{files} have the old and the new CAs. Give them to clients, and run this again without --prepare."
                ));
            }
            if step != RotationStep::Retire {
                self.take(step, next).await?;
                continue;
            }
            // Revoke all join tokens: a thief with a modified client could use one despite the new CA.
            for token in self.client.list_join_tokens().await? {
                self.client.revoke_join_token(&token.name).await?;
                text +=
                    &format!("\nThe join token {} is revoked; create a new one if you need it.", token.name);
            }
            self.take(step, next).await?;
            // On failure, do not advise rerunning this command: a rerun would begin another CA rotation.
            self.spread(WILL_FOLLOW).await.map_err(|error| failed!("{text}\n{error}"))?;
            return Ok(format!("{text}\n{SAVE_ARCHIVE}"));
        }
    }

    /// Publishes new S3 credentials. Does not wait for the previous settings version, because leaked
    /// credentials must be replaced even if a machine is down.
    async fn rotate_credentials(mut self, backup: bool) -> Result<String, CliError> {
        let mut given = StoreAccess::of_environment().map_err(|problems| failure(&problems))?;
        let missing = CREDENTIALS.iter().filter(|name| !given.variables.contains_key(**name));
        let mut problems: Vec<_> = missing.map(|name| format!("{name} is not set")).collect();
        problems.extend(given.expiry_problem("a store"));
        verdict(&problems)?;
        given.variables.retain(|name, _| CREDENTIALS.contains(&name.as_str()));

        let mut next = self.authority.clone();
        let settings = &mut next.settings;
        let number = settings.version.number + 1;
        let (url, shared, ca, rotated_in) = match (&mut settings.files_backup, backup) {
            (Some(store), true) => {
                (Some(&store.url), &mut store.variables, &mut store.ca, &mut store.rotated_in)
            }
            (None, true) => return Err(failed!("this cluster has no --files-backup")),
            (_, false) => (
                settings.files_store.as_ref(),
                &mut settings.store_variables,
                &mut settings.store_ca,
                &mut settings.store_rotated_in,
            ),
        };
        let Some(url) = url.filter(|url| url.starts_with("s3:")).cloned() else {
            let advice = if backup { "" } else { "; for those of --files-backup, add --backup" };
            return Err(failed!(
                "the store in this cluster's cluster.json is not on S3, so it has no credentials{advice}"
            ));
        };
        shared.extend(given.variables);
        *ca = merged(ca.as_deref(), given.ca.as_deref());
        *rotated_in = number;

        let (own_settings, own_ca) = if backup { (BACKUP_ENV, BACKUP_CA) } else { (DRONE_ENV, STORE_CA) };
        let own = StoreAccess {
            variables: self.layout.read_variables(own_settings)?,
            ca: self.layout.read(own_ca)?,
        };
        let tried = StoreAccess { variables: shared.clone(), ca: ca.clone() }
            .at(&own)
            .try_store(&url, StoreProbe::Write)
            .await;
        tried.map_err(|why| refused(format!("{url} cannot be used with these credentials: {why}")))?;
        self.publish(next).await?;
        if !backup {
            self.ask_for_reloads();
        }
        self.spread(WILL_FOLLOW).await?;
        Ok(format!(
            "all machines use the new credentials for {url}; revoke the old ones now.\n{SAVE_ARCHIVE}"
        ))
    }

    /// Tells the operator to reload the drones by hand, unless systemd is there to reload them.
    pub(super) fn ask_for_reloads(&self) {
        if !has_systemd(&self.layout) {
            self.out.note(
                "without systemd, send each drone SIGHUP once its drone.env has changed, and start it again",
            );
        }
    }

    fn check_newest(&self, machines: &[MachineInfo]) -> Result<(), CliError> {
        let own = self.authority.settings.version;
        match machines.iter().find(|machine| machine.report.as_ref().is_some_and(|it| it.settings > own)) {
            None => Ok(()),
            Some(newer) => Err(failed!(
                "{} has newer settings than this machine, so another change is under way; run this again when that has finished",
                newer.name
            )),
        }
    }

    async fn take(&mut self, step: RotationStep, next: AuthorityDir) -> Result<(), CliError> {
        self.out.note(match step {
            RotationStep::Trust => "adding the new CA to what the machines trust",
            RotationStep::Switch => "replacing the certificates",
            RotationStep::Retire => "removing the old CA",
            RotationStep::Announce => "switching new URLs to the domain",
        });
        self.publish(next).await
    }

    pub(crate) async fn publish(&mut self, mut next: AuthorityDir) -> Result<(), CliError> {
        let _lock = self.layout.lock_with_retry().await?;
        let base = self.authority.settings.version;
        if AuthorityDir::read_settings(&self.layout.path(AUTHORITY)).map_err(CliError::Failed)?.version
            != base
        {
            return Err(failed!("another change is under way; run this again when that has finished"));
        }
        next.settings.version = SettingsVersion { number: base.number + 1, tie_breaker: rand::random() };
        write_authority(&self.layout, &next)?;
        self.authority = next;
        Ok(())
    }

    /// Waits until all machines apply this one's settings, and lists them. A timeout error includes `advice`.
    pub(super) async fn spread(&self, advice: &str) -> Result<Vec<MachineInfo>, CliError> {
        let version = self.authority.settings.version;
        self.wait_for(advice, |machine| {
            machine.report.as_ref().is_some_and(|it| it.settings == version && it.is_applied)
        })
        .await
    }

    /// Polls the machines until `has_it` is true for all, and lists them. A timeout error includes `advice`.
    pub(crate) async fn wait_for(
        &self,
        advice: &str,
        has_it: impl Fn(&MachineInfo) -> bool,
    ) -> Result<Vec<MachineInfo>, CliError> {
        let spinner = progress::spinner("waiting for the machines");
        let began = Instant::now();
        loop {
            let machines = self.client.list_machines().await?;
            self.check_newest(&machines)?;
            let behind: Vec<_> = machines.iter().filter(|machine| !has_it(machine)).collect();
            if behind.is_empty() {
                return Ok(machines);
            }
            let is_stuck =
                behind.iter().all(|machine| machine.report.is_none() || !machine.problems.is_empty());
            if began.elapsed() >= if is_stuck { PROBLEM_TIMEOUT } else { SPREAD_DEADLINE } {
                let each = behind.iter().map(|machine| match machine.problems.as_slice() {
                    [] => format!(
                        "\n- {}: it has not reported them; see `journalctl -u holdfast-renew` there",
                        machine.name
                    ),
                    problems => format!("\n- {}: {}", machine.name, clean(&problems.join("; "))),
                });
                return Err(failed!(
                    "some machines do not use the current settings:{}\n{advice}",
                    each.collect::<String>()
                ));
            }
            spinner.set_message(format!("waiting for {} of {} machines", behind.len(), machines.len()));
            sleep(POLL).await;
        }
    }
}
