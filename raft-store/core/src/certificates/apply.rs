//! Passes each command for certificates to its rule.

use super::commands::TlsCommand;
use super::records::AcmeConfig;
use crate::entry::{Applier, Outcome};
use crate::tables::{ReadState, StateError};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn tls(&mut self, command: &TlsCommand) -> Result<Outcome, StateError> {
        match command {
            TlsCommand::Configure(acme) => self.configure_acme(acme.clone()),
            TlsCommand::Rename(names) => {
                let acme = self.view().tls_settings()?.acme;
                self.configure_acme(acme.map(|acme| AcmeConfig { names: names.clone(), ..acme }))
            }
            TlsCommand::Review => self.review_hosts(),
            TlsCommand::SetAccount { previous, account } => self.set_account(previous.as_ref(), account),
            TlsCommand::Install { names, pem, validity } => self.install(names, pem, *validity),
            TlsCommand::Uninstall { name } => self.set_own(name, None).map(Outcome::Updated),
            TlsCommand::Lease { name, controller, id } => self.lease_order(name, *controller, *id),
            TlsCommand::Step { name, lease, step } => self.order_step(name, *lease, step),
        }
    }
}
