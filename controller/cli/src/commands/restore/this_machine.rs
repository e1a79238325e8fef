//! Local restore steps that are shared by the first machine and the joining ones.

use super::args::RestoreArgs;
use super::fence::{ControllerProbe, probe};
use crate::common::format::shell_word;
use crate::common::{CliError, Out, confirm, failed, wait_until};
use crate::machine::checks::refused;
use crate::machine::install::POLL;
use crate::machine::layout::{BACKUP_ENV, BACKUPS, CA, CONTROLLER_DATA, CONTROLLER_USER, Layout, set_aside};
use crate::machine::record::Machine;
use crate::machine::services::{self, Service, has_systemd};
use crate::machine::{self, archive, renew};
use holdfast_api::machine::MachineRole;
use holdfast_client::{Client, RequestOptions};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

/// Timeout for the controller to listen. It is long because without systemd an operator has to start it.
const START_TIMEOUT: Duration = Duration::from_secs(10 * 60);

pub(super) struct ThisMachine {
    pub(super) layout: Layout,
    pub(super) machine: Machine,
    pub(super) args: RestoreArgs,
    pub(super) backup_variables: BTreeMap<String, String>,
    pub(super) admin_token: String,
    pub(super) out: Out,
    options: RequestOptions,
}

impl ThisMachine {
    /// Unpacks `--settings` unless the machine has settings, and renews its certificates if they are due.
    pub(super) async fn open(
        layout: Layout,
        args: RestoreArgs,
        options: RequestOptions,
        out: Out,
    ) -> Result<Self, CliError> {
        let machine = match (Machine::read(&layout)?, args.settings.as_deref()) {
            (Some(machine), None) => machine,
            (present, Some(file)) => take_place_of(&layout, file, present).await?,
            (None, None) => {
                return Err(refused(
                    "this machine is not part of a cluster. If none of the cluster's machines is \
                     left, pass --settings with the archive from `holdfast machines save-settings`. For a cluster \
                     that was installed by hand, use `holdfast snapshot restore`",
                ));
            }
        };
        let here = Self::unchanged(layout, machine, args, options, out)?;
        renew::certificates(&here.layout, &here.machine, &here.options).await?;
        Ok(here)
    }

    /// Like [`Self::open`], but only reads the settings and changes nothing.
    pub(super) fn unchanged(
        layout: Layout,
        machine: Machine,
        args: RestoreArgs,
        options: RequestOptions,
        out: Out,
    ) -> Result<Self, CliError> {
        if !machine.has(MachineRole::Controller) {
            return Err(refused(
                "this machine has no controller. Its drone and proxy follow a restore by \
                 themselves",
            ));
        }
        let backup_variables = layout.read_variables(BACKUP_ENV)?;
        let admin_token = backup_variables.get("HOLDFAST_TOKEN").cloned().ok_or_else(|| {
            refused(format!("{} needs an admin token as HOLDFAST_TOKEN", layout.path(BACKUP_ENV).display()))
        })?;
        Ok(Self { layout, machine, args, backup_variables, admin_token, out, options })
    }

    /// Returns an admin client for `url` that retries connections, since the controller may be starting.
    pub(super) fn admin(&self, url: String) -> Result<Client, CliError> {
        let options = RequestOptions { all_unreachable_ms: self.options.deadline_ms, ..self.options.clone() };
        machine::client(&[url], &self.layout.path(CA), &self.admin_token, &options)
    }

    /// Asks the operator to confirm `risk`. With `--yes` or in a rehearsal, only prints it.
    pub(super) fn confirm_risk(&self, risk: &str, question: &str, when: &str) -> Result<(), CliError> {
        if self.args.yes || self.args.rehearse {
            self.out.note(risk);
            return Ok(());
        }
        confirm(risk, question, when, &self.out)
    }

    /// Asks the operator to accept a loss, unless `--accept-loss` is given. With `--yes` or without a
    /// terminal, fails with `refusal` instead of asking.
    pub(super) fn confirm_loss(&self, risk: &str, question: &str, refusal: String) -> Result<(), CliError> {
        if self.args.accept_loss {
            return Ok(());
        }
        if self.args.yes || !std::io::stdin().is_terminal() {
            return Err(CliError::Failed(refusal));
        }
        confirm(risk, question, "and --accept-loss", &self.out)
    }

    /// Stops and disables the controller, so that it also stays off after a reboot.
    pub(super) async fn stop_controller(&self) -> Result<(), CliError> {
        if has_systemd(&self.layout) {
            services::disable(Service::Controller).await?;
        }
        if probe(self.machine.address).await == ControllerProbe::Running {
            return Err(failed!("this machine's controller is running; stop it first"));
        }
        self.layout.make_data_dir(BACKUPS, Some(CONTROLLER_USER))
    }

    /// Moves the controller's data aside and creates an empty data directory. Its copy of keys' files stays.
    pub(super) fn set_controller_aside(&self) -> Result<(), CliError> {
        if let Some(dir) = set_aside(&self.layout.data, &[CONTROLLER_DATA])? {
            self.out.note(&format!("the old controller's data is set aside in {}", dir.display()));
        }
        self.layout.make_data_dir(CONTROLLER_DATA, Some(CONTROLLER_USER))
    }

    /// Starts the programs that are not running, and waits until the controller listens.
    pub(super) async fn start(&self) -> Result<(), CliError> {
        let programs = Service::of(&self.machine).into_iter();
        if has_systemd(&self.layout) {
            for service in programs {
                services::enable(service).await?;
            }
        } else if probe(self.machine.address).await != ControllerProbe::Running {
            self.out.note("Start the controller now, and those of the other programs that are not running:");
            for service in programs.filter(|service| *service != Service::Backups) {
                self.out.note(&format!("  sh -c {}", shell_word(&service.shell_command(&self.layout)?)));
            }
        }
        let listens = async || match probe(self.machine.address).await {
            ControllerProbe::Running => Ok(()),
            _ => Err(failed!("no controller listens at {}", self.machine.url())),
        };
        wait_until(POLL, START_TIMEOUT, listens).await
    }
}

/// Takes over the identity of the machine saved in `file`. `present` is this machine's identity, if any.
async fn take_place_of(layout: &Layout, file: &Path, present: Option<Machine>) -> Result<Machine, CliError> {
    let saved = archive::machine_in(layout, file).await?;
    let Machine { name, address, .. } = &saved;
    match present {
        Some(present) if present.is_same(&saved) => Ok(present),
        Some(present) => Err(refused(format!(
            "this machine has other settings, as {}. Leave out --settings, or run `holdfast leave --force` first",
            present.name
        ))),
        None => {
            std::net::TcpListener::bind((*address, 0)).map_err(|error| {
                refused(format!(
                    "the settings are those of {name}, so this machine needs its address {address}: {error}"
                ))
            })?;
            archive::unpack(layout, file, &saved).await?;
            Ok(saved)
        }
    }
}
