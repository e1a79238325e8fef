use crate::common::certificates::cells;
use crate::common::format::{clean, time, word};
use crate::common::listing::{self, Limit};
use crate::common::local_files::read_file_or_stdin;
use crate::common::{Cell, CliError, Out, failed, usage};
use crate::guesses::is_verb;
use clap::Args;
use holdfast_api::certificates::{CertificateInfo, CertificateSource};
use holdfast_client::Client;
use holdfast_tls::{Bundle, certificates_in};
use serde_json::json;
use std::io::ErrorKind;
use std::path::PathBuf;

const NOT_PEM: &str = "is not in PEM format; convert it with `openssl pkcs12 -nodes`, or from DER with \
                       `openssl x509` and `openssl pkey`";

#[derive(Debug, Args)]
#[command(after_help = "\
Without arguments it lists all certificates. One that you install replaces earlier ones for its names.

Examples:
  holdfast hosts certificate fullchain.pem privkey.pem
  holdfast hosts certificate --remove shop.example.net")]
pub(crate) struct CertificateArgs {
    /// The certificate, its chain and its private key, in one PEM file or several; - for standard input
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Stop serving an installed certificate for this name, as it is listed
    #[arg(long, value_name = "NAME")]
    remove: Option<String>,
    #[command(flatten)]
    limit: Limit,
}

pub(super) async fn run(client: &Client, args: CertificateArgs, out: &Out) -> Result<(), CliError> {
    let CertificateArgs { files, remove, limit } = args;
    if let Some(name) = remove {
        if !files.is_empty() {
            return Err(usage!("--remove takes one name, and no file"));
        }
        if !client.remove_certificate(&name).await? {
            return Err(failed!("no certificate was installed for {}", clean(&name)));
        }
        let text = format!("the installed certificate of {} is removed", clean(&name));
        return out.result(&json!({ "name": name }), &text);
    }
    if files.is_empty() {
        let all = client.list_certificates(listing::page_rows(limit.rows));
        let none = "no certificates are ordered or installed, so each proxy serves that of its --tls-cert";
        return listing::print(&listing::collect(all, limit.rows, out).await?, out, none, row);
    }
    if let Some(verb) = files.first().filter(|file| !file.exists()).and_then(|file| file.to_str())
        && is_verb(verb)
    {
        return Err(usage!(
            "{verb:?} is neither a file nor a subcommand. `holdfast hosts certificate` alone lists the certificates"
        ));
    }
    let bundle = read(&files)?;
    let chain = bundle.chain_pem();
    let installed = client.install_certificate(&(bundle.key_pem() + &chain)).await?;
    if certificates_in(&chain).len() == 1 && !bundle.is_from_own_ca() {
        out.note(
            "warning: it has no chain, which many clients need for a public CA. With certbot, install \
             fullchain.pem instead of cert.pem",
        );
    }
    let names = Vec::from_iter(installed.iter().map(|it| clean(&it.name))).join(", ");
    out.result(&installed, &format!("installed for {names}; it expires at {}", time(bundle.not_after_ms)))
}

fn read(files: &[PathBuf]) -> Result<Bundle, CliError> {
    let mut sources = Vec::new();
    let mut texts = Vec::<String>::new();
    for path in files {
        let (source, text) = read_file_or_stdin(path);
        match text {
            Ok(text) if text.contains("-----BEGIN ") => {
                // Drop duplicates: certbot's fullchain.pem repeats cert.pem and chain.pem.
                texts.retain(|earlier| !text.contains(earlier.trim()));
                texts.push(text);
            }
            Err(error) if error.kind() != ErrorKind::InvalidData => {
                return Err(usage!("{source}: {error}"));
            }
            _ => return Err(usage!("{source} {NOT_PEM}")),
        }
        sources.push(source);
    }
    Bundle::parse(&texts.join("\n")).map_err(|why| {
        usage!(
            "{}: {why}\nIt takes the certificate, then its chain, and its key, in one file or several.",
            sources.join(" + ")
        )
    })
}

fn next_order(certificate: &CertificateInfo) -> String {
    let Some(at_ms) = certificate.next_attempt_at else { return String::new() };
    let is_after_expiry = certificate.expires_at.is_some_and(|expiry_ms| expiry_ms < at_ms);
    // Show no date if the next ACME order is due after the operator's own certificate expires: that order
    // renews the ACME certificate that takes over, not this certificate.
    if is_after_expiry && certificate.source == CertificateSource::Own && certificate.reason.is_none() {
        return "an ordered one takes over".to_owned();
    }
    time(at_ms)
}

fn row(certificate: &CertificateInfo) -> Vec<Cell> {
    let [state, expiry, reason] = cells(Some(certificate));
    vec![
        Cell::Left("NAME", certificate.name.clone()),
        Cell::Left("SOURCE", word(&certificate.source)),
        state,
        expiry,
        Cell::Maybe("NEXT ORDER", next_order(certificate)),
        reason,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_tls::authority::Authority;
    use std::time::{Duration, SystemTime};

    #[test]
    fn the_renewal_of_a_successor_is_not_shown_as_a_gap() {
        let shown = |at_ms: u64| {
            let info = serde_json::json!({"name": "a.test", "source": "own", "state": "valid",
                "expires_at": 5, "next_attempt_at": at_ms});
            next_order(&serde_json::from_value(info).unwrap())
        };
        assert_eq!([shown(4), shown(6)], [time(4), "an ordered one takes over".to_owned()]);
    }

    #[test]
    fn key_and_chain_may_be_in_separate_files_as_any_editor_saves_them() {
        let until = SystemTime::now() + Duration::from_secs(3_600);
        let (authority, ca) = Authority::create(until).unwrap();
        let issued = authority.issue(&["a.test"], until).unwrap();
        let chain = issued.certificate + &ca.certificate;
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| std::fs::write(dir.path().join(name), bytes).unwrap();
        let read = |names: &[&str]| read(&Vec::from_iter(names.iter().map(|name| dir.path().join(name))));
        write("chain", chain.trim_end().as_bytes());
        let windows = format!("\u{feff}{}", issued.key.replace('\n', "\r\n"));
        write("key", &Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes)));
        write("der", &certificates_in(&chain)[0]);
        for names in [["chain", "key"], ["key", "chain"]] {
            assert_eq!(read(&names).unwrap().chain_pem(), chain);
        }
        assert_eq!(read(&["chain", "chain", "key"]).unwrap().chain_pem(), chain);
        assert!(read(&["chain"]).unwrap_err().to_string().contains("no PRIVATE KEY"));
        assert!(read(&["der", "key"]).unwrap_err().to_string().contains("der is not in PEM"));
    }
}
