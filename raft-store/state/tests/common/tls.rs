//! Builders of the commands for certificates, and the invariants of their tables.

use holdfast_state::certificates::{
    AcmeAccount, AcmeConfig, CertificateReads, FailureKind, OrderStep, PendingOrder, TlsCommand, Validity,
};
use holdfast_state::hosts::HostRecord;
use holdfast_state::key_settings::KeySettingsCommand;
use holdfast_state::log::Command;
use holdfast_tables::{MemState, ReadState, Table, View, row_keys};
use holdfast_types::{KeyConfig, SecretText};

pub fn command(command: TlsCommand) -> Command {
    Command::Tls(Box::new(command))
}

pub fn config(directory: &str, names: &[&str]) -> AcmeConfig {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    AcmeConfig { email: "a@b.test".to_owned(), directory: directory.to_owned(), names }
}

pub fn enable(directory: &str, names: &[&str]) -> Command {
    command(TlsCommand::Configure(Some(config(directory, names))))
}

pub fn account(directory: &str, thumbprint: &str) -> AcmeAccount {
    AcmeAccount {
        directory: directory.to_owned(),
        email: "a@b.test".to_owned(),
        thumbprint: thumbprint.to_owned(),
        credentials: SecretText::new("credentials"),
    }
}

/// The key is named after the host, and its template is `t`.
pub fn add_host(host: &str, namespace: &str) -> Command {
    let key = KeyConfig { name: host.to_owned(), namespace: namespace.to_owned(), tag: String::new() };
    let record = HostRecord { key, template: "t".to_owned(), is_public: true };
    Command::KeySettings(Box::new(KeySettingsCommand::AddHost { host: host.to_owned(), record }))
}

pub fn remove_host(host: &str) -> Command {
    let [host, name, namespace] = [host, host, ""].map(str::to_owned);
    Command::KeySettings(Box::new(KeySettingsCommand::RemoveHost { host, namespace, name }))
}

pub fn install(name: &str, not_after_ms: u64) -> Command {
    let pem = SecretText::new(format!("own-{not_after_ms}"));
    let validity = Validity { not_before_ms: 0, not_after_ms };
    command(TlsCommand::Install { names: [name.to_owned()].into(), pem, validity })
}

pub fn lease(name: &str, id: u64) -> Command {
    command(TlsCommand::Lease { name: name.to_owned(), controller: 1, id })
}

pub fn step(name: &str, lease: u64, step: OrderStep) -> Command {
    command(TlsCommand::Step { name: name.to_owned(), lease, step })
}

pub fn order(key: &str) -> PendingOrder {
    PendingOrder { url: "url".to_owned(), key: SecretText::new(key), txt_value: Some("txt".to_owned()) }
}

pub fn issued(not_before_ms: u64, renew_at_ms: u64, not_after_ms: u64) -> OrderStep {
    let validity = Validity { not_before_ms, not_after_ms };
    OrderStep::Issued { chain: "chain".to_owned(), validity, renew_at_ms, next_check_ms: not_after_ms }
}

pub fn failed(kind: FailureKind, not_before_ms: Option<u64>) -> OrderStep {
    OrderStep::Failed { kind, reason: "cause".to_owned(), not_before_ms }
}

/// Each name is scheduled once, and has the certificates that its record describes.
pub(super) fn tables_agree(state: &MemState) {
    let view = View(state);
    let names = view.tls_names("", usize::MAX).unwrap();
    let rows = |table| state.scan(table, &[], None, usize::MAX).unwrap().len();
    assert_eq!(rows(Table::TlsDue), names.len());
    assert_eq!(rows(Table::TlsPems), names.iter().filter(|(_, it)| it.revision > 0).count());
    let own_names = names.iter().filter(|(_, it)| it.own.is_some()).count();
    assert_eq!(view.tls_settings().unwrap().own_names, own_names as u64);
    for (name, record) in names {
        assert!(
            state
                .get(Table::TlsDue, &row_keys::timed(record.indexed_at_ms, name.as_bytes()))
                .unwrap()
                .is_some()
        );
        let pems = view.tls_pems(&record).unwrap();
        assert_eq!(
            [pems.own.is_some(), pems.issued.is_some()],
            [record.own.is_some(), record.issued.is_some()]
        );
        assert!(
            record.revision == 0 || pems.name == name && pems.is_retired == record.retired_at_ms.is_some()
        );
    }
}
