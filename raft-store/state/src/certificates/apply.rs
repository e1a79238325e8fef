use super::commands::TlsCommand;
use super::names::{configure_acme, install_certificate, note_dns, review_hosts, set_account, set_own};
use super::orders::{lease_order, order_step};
use super::reads::CertificateReads;
use super::records::AcmeConfig;
use crate::entry::{Changed, CommandResult, Context, Outcome};

pub(crate) fn apply_tls(cx: &mut Context, command: &TlsCommand) -> CommandResult<Outcome> {
    Ok(match command {
        TlsCommand::Configure(acme) => configure_acme(cx, acme.clone())?.into(),
        TlsCommand::Rename(names) => {
            let acme = cx.view().tls_settings()?.acme;
            configure_acme(cx, acme.map(|acme| AcmeConfig { names: names.clone(), ..acme }))?.into()
        }
        TlsCommand::Review => review_hosts(cx)?.into(),
        TlsCommand::SetAccount { previous, account } => set_account(cx, previous.as_ref(), account)?.into(),
        TlsCommand::Install { names, pem, validity } => {
            install_certificate(cx, names, pem, *validity)?.into()
        }
        TlsCommand::Uninstall { name } => Changed(set_own(cx, name, None)?).into(),
        TlsCommand::Lease { name, controller, id } => lease_order(cx, name, *controller, *id)?.into(),
        TlsCommand::NoteDns { name, problem } => note_dns(cx, name, problem.as_deref())?.into(),
        TlsCommand::Step { name, lease, step } => order_step(cx, name, *lease, step)?.into(),
    })
}
