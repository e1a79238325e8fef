use super::commands::TlsCommand;
use super::names::{configure_acme, install_certificate, note_dns, review_hosts, set_account, set_own};
use super::orders::{lease_order, order_step};
use super::reads::CertificateReads;
use super::records::AcmeConfig;
use crate::entry::{Context, Outcome};
use holdfast_tables::StateError;

pub(crate) fn apply_tls(cx: &mut Context, command: &TlsCommand) -> Result<Outcome, StateError> {
    match command {
        TlsCommand::Configure(acme) => configure_acme(cx, acme.clone()),
        TlsCommand::Rename(names) => {
            let acme = cx.view().tls_settings()?.acme;
            configure_acme(cx, acme.map(|acme| AcmeConfig { names: names.clone(), ..acme }))
        }
        TlsCommand::Review => review_hosts(cx),
        TlsCommand::SetAccount { previous, account } => set_account(cx, previous.as_ref(), account),
        TlsCommand::Install { names, pem, validity } => install_certificate(cx, names, pem, *validity),
        TlsCommand::Uninstall { name } => set_own(cx, name, None).map(Outcome::Updated),
        TlsCommand::Lease { name, controller, id } => lease_order(cx, name, *controller, *id),
        TlsCommand::NoteDns { name, problem } => note_dns(cx, name, problem.as_deref()),
        TlsCommand::Step { name, lease, step } => order_step(cx, name, *lease, step),
    }
}
