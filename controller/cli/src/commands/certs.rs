//! `holdfast certs`: issues controller certificates from a private CA, whose key stays in the directory.

use crate::common::{CliError, Out, failed};
use crate::guesses::is_verb;
use clap::Args;
use holdfast_api::FieldError;
use holdfast_api::address::check_host_port;
use holdfast_api::written::read_text;
use holdfast_tls::authority::{Authority, Issued};
use serde_json::json;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const VALID_DAYS: u32 = 365;
const AUTHORITY_VALID_DAYS: u32 = 10 * 365;
const PUBLIC: u32 = 0o644;
const SECRET: u32 = 0o600;
const KEY_BYTES_MAX: u64 = 64 * 1024;

#[derive(Debug, Args)]
#[command(after_help = "\
To issue certificates for more controllers from the same CA, repeat the command with their addresses and the same directory.

Example:
  holdfast certs 10.0.0.1 10.0.0.2 10.0.0.3")]
pub(crate) struct CertsArgs {
    /// Addresses at which other controllers, drones and clients reach the controllers. Hosts joined by commas share one
    /// certificate, whose files are named after the first; *.DOMAIN is a wildcard
    #[arg(value_name = "HOST", required = true, value_parser = hosts)]
    pub(crate) hosts: Vec<String>,
    /// Output directory; existing files are never overwritten
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub(crate) dir: PathBuf,
}

struct Files {
    certificate: PathBuf,
    key: PathBuf,
}

impl Files {
    fn new(dir: &Path, hosts: &str) -> Self {
        let name = hosts.split_once(',').map_or(hosts, |(first, _)| first);
        Self { certificate: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}-key.pem")) }
    }

    fn write(&self, issued: &Issued) -> Result<(), CliError> {
        // Write the key first, so that a failure never leaves a certificate without its private key.
        write_new(&self.key, &issued.key, SECRET)?;
        write_new(&self.certificate, &issued.certificate, PUBLIC)
    }
}

pub(crate) fn run(args: &CertsArgs, out: &Out) -> Result<(), CliError> {
    let CertsArgs { dir, hosts } = args;
    let made = |error: holdfast_tls::authority::Error| failed!("no certificate was created: {error}");
    let files: Vec<(&String, Files)> = hosts.iter().map(|host| (host, Files::new(dir, host))).collect();
    for path in files.iter().flat_map(|(_, files)| [&files.certificate, &files.key]) {
        if path.exists() {
            return Err(exists(path));
        }
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(dir)
        .map_err(|error| CliError::io(format!("making {}", dir.display()), error))?;
    let ca = Files::new(dir, "ca");
    let authority = match File::open(&ca.key).and_then(|file| read_text(file, KEY_BYTES_MAX)) {
        Ok(key) => Authority::open(&key).map_err(made)?,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let (authority, own) =
                Authority::create(SystemTime::now() + DAY * AUTHORITY_VALID_DAYS).map_err(made)?;
            ca.write(&own)?;
            authority
        }
        Err(error) => return Err(CliError::io(format!("reading {}", ca.key.display()), error)),
    };
    let until = SystemTime::now() + DAY * VALID_DAYS;
    for (host, files) in &files {
        files.write(&authority.issue(&Vec::from_iter(host.split(',')), until).map_err(made)?)?;
    }

    let controllers: Vec<_> = files
        .iter()
        .map(|(host, Files { certificate, key })| {
            let certificate = certificate.to_string_lossy();
            json!({ "host": host, "certificate": certificate, "key": key.to_string_lossy() })
        })
        .collect();
    let flags = files.iter().map(|(host, files)| {
        let certificate = files.certificate.display();
        let key = files.key.display();
        let ca = ca.certificate.display();
        format!(
            "holdfast-controller on {host}:\n  --tls-cert {certificate} --tls-key {key} \\\n  --peer-tls-cert {certificate} \
             --peer-tls-key {key} --peer-ca {ca} \\\n  --ca {ca}\n"
        )
    });
    let text = format!(
        "Certificates valid for {VALID_DAYS} days are in {}. Start the programs with these flags, and with https:// in all \
         controller URLs:\n\n{}\nholdfast-drone, holdfast-proxy and holdfast:\n  --ca {}\n\n{} signs further \
         certificates: keep it off the controllers.",
        dir.display(),
        flags.collect::<Vec<_>>().join("\n"),
        ca.certificate.display(),
        ca.key.display()
    );
    let result = json!({
        "ca": ca.certificate.to_string_lossy(), "ca_key": ca.key.to_string_lossy(), "controllers": controllers
    });
    out.result(&result, &text)
}

fn exists(path: &Path) -> CliError {
    failed!(
        "{} already exists and will not be overwritten: remove it, or choose another --dir",
        path.display()
    )
}

fn write_new(path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    match file.and_then(|mut file| file.write_all(text.as_bytes())) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(exists(path)),
        Err(error) => Err(CliError::io(format!("writing {}", path.display()), error)),
    }
}

/// Validates the comma-separated hosts of one certificate, and strips their ports.
fn hosts(text: &str) -> Result<String, FieldError> {
    let names = text.split(',').map(|name| match name.strip_prefix("*.") {
        Some(domain) => host(domain).map(|domain| format!("*.{domain}")),
        None => host(name),
    });
    Ok(names.collect::<Result<Vec<_>, _>>()?.join(","))
}

fn host(text: &str) -> Result<String, FieldError> {
    if is_verb(&text.to_lowercase()) {
        return Err(FieldError::new(
            "certs",
            format!(
                "has no subcommands: it creates a CA and certificates for the hosts that you name. \
                 `holdfast hosts certificate` lists or installs the cluster's certificates. If a host is really called {text}, \
                 write {text}:7201"
            ),
        ));
    }
    let bare = text.trim_matches(['[', ']']);
    if bare.parse::<IpAddr>().is_ok() {
        return Ok(bare.to_owned());
    }
    let with_port = if text.contains(':') { text.to_owned() } else { format!("{text}:1") };
    check_host_port("the address", &with_port)?;
    let host = with_port.rsplit_once(':').map_or(text, |(host, _)| host);
    if host == "ca" {
        return Err(FieldError::new(
            "the address",
            "must not be \"ca\", which is the name of the CA's own files",
        ));
    }
    Ok(host.trim_matches(['[', ']']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_no_part_of_a_certificate() {
        for (text, name) in [
            ("10.0.0.1:7201", "10.0.0.1"),
            ("10.0.0.1", "10.0.0.1"),
            ("[::1]:7201", "::1"),
            ("::1", "::1"),
            ("c-1.example", "c-1.example"),
            ("c-1:1", "c-1"),
        ] {
            assert_eq!(host(text).as_deref(), Ok(name));
        }
        assert!(host("a/b").is_err() && host("https://a").is_err() && host("").is_err());
    }

    #[test]
    fn hosts_that_are_joined_by_commas_share_the_files_of_the_first() {
        let joined = hosts("holdfast:7101,[::1],*.peers.test").unwrap();
        assert_eq!(joined, "holdfast,::1,*.peers.test");
        assert_eq!(Files::new(Path::new("d"), &joined).key, Path::new("d/holdfast-key.pem"));
        for wrong in ["a,", "a,*", "a,*.", "a,b.*.test", "ca,a"] {
            assert!(hosts(wrong).is_err(), "{wrong}");
        }
    }
}
