use crate::common::certificates::{acme_request, acme_requirements};
use crate::common::{CliError, Out, fields, usage};
use clap::Args;
use holdfast_api::certificates::AcmeStatus;
use holdfast_api::key_url::host_name;
use holdfast_client::Client;

#[derive(Debug, Args)]
#[command(after_help = "\
Without arguments it shows the settings. Run it again after you have corrected the DNS, to retry at once.

Example:
  holdfast hosts acme you@example.net")]
pub(crate) struct AcmeArgs {
    /// Contact address for the CA; giving it accepts the CA's terms of service
    email: Option<String>,
    /// Directory of the CA; by default the one in use, or else that of Let's Encrypt
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// Stop ordering and renewing certificates
    #[arg(long)]
    off: bool,
    /// Deactivate the cluster's account at the CA and register another, as after the theft of a backup or a machine
    #[arg(long, requires = "email")]
    new_account: bool,
}

pub(super) async fn run(client: &Client, args: AcmeArgs, out: &Out) -> Result<(), CliError> {
    let status = match acme_request(args.email.as_deref(), args.acme_directory.as_deref())? {
        Some(_) if args.off => return Err(usage!("--off takes no email address")),
        Some(request) => {
            let status = client.enable_acme(&request.with_new_account(args.new_account)).await?;
            if args.new_account {
                out.note("the key of the cluster's earlier account is worthless now");
            }
            status
        }
        None => {
            if args.off {
                client.disable_acme().await?;
            }
            client.acme().await?
        }
    };
    if !status.enabled {
        return out.result(&status, "the cluster orders and renews no certificates");
    }
    let settings = fields(&[("CA", status.directory.clone()), ("contact", status.email.clone())]);
    out.result(&status, &format!("{settings}\n\n{}", acme_requirements(&status.names)))
}

/// Returns a note on how a new host name gets its certificate, or `None` if the settings are unreadable.
pub(super) async fn note_for(client: &Client, host: &str) -> Option<String> {
    if host.ends_with(".localhost") {
        return None;
    }
    Some(note(&client.acme().await.ok()?, &host_name(host)))
}

fn note(acme: &AcmeStatus, host: &str) -> String {
    if !acme.enabled {
        return "no certificate is ordered for it. If the proxies have none that covers it, run `holdfast hosts \
                acme EMAIL` or `holdfast hosts certificate FILE`"
            .to_owned();
    }
    if let Some(wildcard) = holdfast_tls::wildcard_of(host).filter(|it| acme.names.contains(it)) {
        return format!("it uses the certificate of {wildcard}");
    }
    // Suggest a CNAME only if the cluster has one domain: this code cannot tell which of several is current.
    let targets = Vec::from_iter(acme.names.iter().filter(|name| !name.starts_with('*')));
    let alias = match targets[..] {
        [target] => format!("`{host}. CNAME {target}.`, or "),
        _ => String::new(),
    };
    format!(
        "it gets a certificate once its DNS has {alias}an A record for each proxy; see `holdfast hosts list`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::certificates::names_of;

    #[test]
    fn only_a_name_outside_the_wildcard_is_told_its_dns_record() {
        let status =
            serde_json::json!({"enabled": true, "email": "", "directory": "", "names": names_of("a.test")});
        let acme: AcmeStatus = serde_json::from_value(status).unwrap();
        assert_eq!(note(&acme, "shop.a.test"), "it uses the certificate of *.a.test");
        assert!(note(&acme, "shop.b.test").contains("`shop.b.test. CNAME connect.a.test.`"));
    }
}
