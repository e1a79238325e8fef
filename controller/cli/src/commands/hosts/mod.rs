mod acme;
mod certificate;
mod risks;

use crate::common::format::{clean, key, yes_no};
use crate::common::listing::{self, Limit};
use crate::common::{Cell, CliError, Out, certificates, confirm, failed};
use clap::Subcommand;
use holdfast_api::key_settings::KeyHost;
use holdfast_client::Client;
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(crate) enum HostsCommand {
    /// Send the requests for a host name to a key, which they start if it sleeps
    #[command(after_help = "\
The name's DNS record must lead to the proxies, or to a front that ends TLS and keeps the Host header.
If its certificate has failed, repeat the command with the same flags to retry at once.

Example:
  holdfast hosts add acme.example.net --key acme --template app --public")]
    Add {
        /// The DNS name, without a port
        #[arg(value_parser = in_ascii)]
        host: String,
        /// Name of the key
        #[arg(long, value_name = "KEY")]
        key: String,
        /// Namespace of the key
        #[arg(long, default_value = "", hide_default_value = true)]
        namespace: String,
        /// Template that a request starts
        #[arg(long, value_name = "NAME")]
        template: String,
        /// Tag with which the key is acquired
        #[arg(long, default_value = "", hide_default_value = true)]
        tag: String,
        /// Let everyone in without a token, for an application with a login of its own; by default requests
        /// need a key URL's token
        #[arg(long)]
        public: bool,
        /// Do not ask before changing who has access, or which template or tag the key's visitors get
        #[arg(long)]
        yes: bool,
    },
    /// List the host names of keys, and the state of their certificates
    List {
        /// Only this namespace
        #[arg(long)]
        namespace: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Remove a host name; proxies stop serving it within 10 s
    Remove {
        /// The DNS name
        #[arg(value_parser = in_ascii)]
        host: String,
    },
    /// Order and renew certificates for the cluster and all host names, from Let's Encrypt or another CA
    Acme(acme::AcmeArgs),
    /// Install your own certificate on all proxies, present and future, or list the certificates
    Certificate(certificate::CertificateArgs),
}

pub(crate) async fn run(client: &Client, command: HostsCommand, out: &Out) -> Result<(), CliError> {
    match command {
        HostsCommand::Add { host, key: name, namespace, template, tag, public, yes } => {
            let who = if public { "everyone" } else { "holders of a token from `holdfast keys url --host`" };
            let text = format!("{} leads to {}, for {who}", clean(&host), key(&namespace, &name));
            let request = KeyHost::new(host, name, template)
                .with_namespace(namespace)
                .with_tag(tag)
                .with_public(public);
            let risks = if yes { Vec::new() } else { risks::warnings_for_add(client, &request).await? };
            if !risks.is_empty() {
                confirm(&risks.join("\n"), "Change it?", "to change it", out)?;
            }
            client.add_host(&request).await?;
            out.result(&request, &text)?;
            if let Some(note) = acme::note_for(client, &request.host).await {
                out.note(&note);
            }
            Ok(())
        }
        HostsCommand::Acme(args) => acme::run(client, args, out).await,
        HostsCommand::Certificate(args) => certificate::run(client, args, out).await,
        HostsCommand::List { namespace, limit } => {
            let hosts = client.list_hosts(namespace, listing::page_rows(limit.rows));
            listing::print(&listing::collect(hosts, limit.rows, out).await?, out, "no host names", row)
        }
        HostsCommand::Remove { host } => {
            if !client.remove_host(&host).await? {
                return Err(failed!("no key has the host name {}", clean(&host)));
            }
            out.result(&json!({ "host": host }), &format!("{} is removed", clean(&host)))?;
            out.note("Proxies may still route it to its old key for 10 s. Wait that long before you give it to another.");
            Ok(())
        }
    }
}

/// Converts an international host name to ASCII, as browsers do. The controller validates other names.
pub(crate) fn in_ascii(host: &str) -> Result<String, &'static str> {
    if host.is_ascii() {
        return Ok(host.to_owned());
    }
    idna::domain_to_ascii(host).map_err(|_| "it has characters that an international DNS name cannot have")
}

fn row(host: &KeyHost) -> Vec<Cell> {
    let mut cells = vec![
        Cell::Left("HOST", host.host.clone()),
        Cell::Maybe("NAMESPACE", host.namespace.clone()),
        Cell::Left("KEY", host.name.clone()),
        Cell::Maybe("TAG", host.tag.clone()),
        Cell::Left("TEMPLATE", host.template.clone()),
        Cell::Left("PUBLIC", yes_no(host.public)),
    ];
    cells.extend(certificates::cells(host.certificate.as_ref()));
    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_international_name_is_encoded_as_by_browsers() {
        for host in ["bücher.example", "BÜCHER.example", "bu\u{308}cher。example", "xn--bcher-kva.example"]
        {
            assert_eq!(in_ascii(host).unwrap(), "xn--bcher-kva.example");
        }
        assert_eq!(in_ascii("straße.example").unwrap(), "xn--strae-oqa.example");
        assert!(in_ascii("b\u{fffd}cher.example").is_err());
    }
}
