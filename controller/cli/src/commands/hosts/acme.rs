//! `holdfast hosts acme`.

use crate::common::certificates::{acme_request, acme_requirements};
use crate::common::{CliError, Out, fields};
use clap::Args;
use holdfast_client::Client;

#[derive(Debug, Args)]
#[command(after_help = "\
Without arguments it shows the settings. Run it again after you have corrected the DNS, to retry at once.

Example:
  holdfast hosts acme you@example.net")]
pub(crate) struct AcmeArgs {
    /// Contact address for the CA, whose terms of service you accept with this
    email: Option<String>,
    /// Directory of the CA; by default the one in use, or else that of Let's Encrypt
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// Stop ordering and renewing certificates
    #[arg(long)]
    off: bool,
}

pub(super) async fn run(client: &Client, args: AcmeArgs, out: &Out) -> Result<(), CliError> {
    let status = match acme_request(args.email.as_deref(), args.acme_directory.as_deref())? {
        Some(_) if args.off => return Err(CliError::Usage("--off takes no email address".to_owned())),
        Some(request) => client.enable_acme(&request).await?,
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

/// Says where a new host name gets its certificate, unless the caller may not ask.
pub(super) async fn note_for(client: &Client, host: &str) -> Option<&'static str> {
    if host.ends_with(".localhost") {
        return None;
    }
    Some(if client.acme().await.ok()?.enabled {
        "it gets a certificate once its DNS record leads to the proxies; see `holdfast hosts list`"
    } else {
        "no certificate is ordered for it. If the proxies have none that covers it, run `holdfast hosts acme \
         EMAIL` or `holdfast hosts certificate FILE`"
    })
}
