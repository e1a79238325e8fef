//! Keeps a machine's certificates valid.
//!
//! A controller's machine signs its own certificates, so a cluster recovers even if all have expired.

use super::layout::{AUTHORITY, CA, Layout, PROXY_CA, certificate};
use super::record::Machine;
use super::shared::Applied;
use crate::common::format::duration;
use crate::common::{CliError, failed};
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::CertificateRequest;
use holdfast_client::RequestOptions;
use holdfast_joining::{AuthorityDir, Purpose};
use holdfast_tls::authority::PublicKey;
use holdfast_tls::{certificates_in, check_chain};
use std::time::{Duration, SystemTime};

/// The first line of a cluster-issued certificate file. A proxy's file without it is never replaced.
const OWN_MARK: &str = "# Issued by the cluster. `holdfast machines renew` replaces this file.";
/// Tolerance for a file's mtime being in the future, since file systems round timestamps.
const CLOCK_SLACK: Duration = Duration::from_secs(60);

/// Returns true if a third of a certificate's life is over, or the clock was ahead when it was issued.
fn is_due(written: SystemTime, expiry: SystemTime, now: SystemTime) -> bool {
    let lifetime = expiry.duration_since(written).unwrap_or_default();
    written > now + CLOCK_SLACK || now >= written + lifetime / 3
}

pub(super) fn purposes(machine: &Machine) -> impl Iterator<Item = Purpose> {
    let role = |purpose| if purpose == Purpose::Proxy { MachineRole::Proxy } else { MachineRole::Controller };
    Purpose::ALL.into_iter().filter(move |purpose| machine.has(role(*purpose)))
}

/// Returns true if the operator has replaced the proxy's certificate with one from another CA.
pub(super) fn is_operator_issued(layout: &Layout, purpose: Purpose) -> Result<bool, CliError> {
    let name = certificate(purpose);
    let is_usable = || holdfast_tls::expiry(&layout.path(name)).is_some();
    Ok(purpose == Purpose::Proxy && !layout.read(name)?.unwrap_or_default().contains(OWN_MARK) && is_usable())
}

/// Returns an error message if the PEM `chain` is not from the current CA, or lacks a needed name.
fn fault(
    layout: &Layout,
    machine: &Machine,
    purpose: Purpose,
    chain: &str,
) -> Result<Option<String>, CliError> {
    let (ca_file, domains) = if machine.has(MachineRole::Controller) {
        let [ca, _] = purpose.ca_files();
        let settings = AuthorityDir::read_settings(&layout.path(AUTHORITY)).map_err(CliError::Failed)?;
        (format!("{AUTHORITY}/{ca}"), settings.domains())
    } else {
        (PROXY_CA.to_owned(), Applied::read(layout)?.unwrap_or_default().domains)
    };
    let mut signer = certificates_in(&layout.read(&ca_file)?.unwrap_or_default());
    signer.truncate(1);
    let hosts = purpose.hosts(&machine.address.to_string(), &domains);
    Ok(check_chain(&certificates_in(chain), &signer, &hosts).err())
}

/// Whether the certificate for this purpose matches the current CAs and domains, or is the operator's own.
pub(super) fn is_current(layout: &Layout, machine: &Machine, purpose: Purpose) -> Result<bool, CliError> {
    let chain = layout.read(certificate(purpose))?.unwrap_or_default();
    Ok(is_operator_issued(layout, purpose)? || fault(layout, machine, purpose, &chain)?.is_none())
}

fn needs_renewal(layout: &Layout, machine: &Machine, purpose: Purpose) -> Result<bool, CliError> {
    let path = layout.path(certificate(purpose));
    let written = path.metadata().and_then(|file| file.modified()).ok();
    let Some((written, expiry)) = written.zip(holdfast_tls::expiry(&path)) else { return Ok(true) };
    Ok(!is_operator_issued(layout, purpose)?
        && (is_due(written, expiry, SystemTime::now()) || !is_current(layout, machine, purpose)?))
}

/// Renews every missing or due certificate, continuing past failures. Returns a message for each.
pub(crate) async fn certificates(
    layout: &Layout,
    machine: &Machine,
    options: &RequestOptions,
) -> Result<Vec<String>, CliError> {
    let mut done = Vec::new();
    for purpose in purposes(machine) {
        done.extend(renew(layout, machine, purpose, options).await.transpose());
    }
    done.into_iter().collect()
}

/// Lists the reasons why a controller's machine could not issue its own certificates. Writes nothing.
pub(crate) fn obstacles(layout: &Layout, machine: &Machine) -> Result<Vec<String>, CliError> {
    let (public, _) = PublicKey::generate().map_err(|error| failed!("making a key failed: {error}"))?;
    let sign =
        |purpose| AuthorityDir::sign(&layout.path(AUTHORITY), purpose, &machine.address.to_string(), &public);
    let mut obstacles = Vec::from_iter(purposes(machine).filter_map(|purpose| sign(purpose).err()));
    if let Ok(chain) = sign(Purpose::Api) {
        let trusted = certificates_in(&layout.read(CA)?.unwrap_or_default());
        let checked = check_chain(&certificates_in(&chain), &trusted, &[machine.address.to_string()]);
        obstacles.extend(checked.err().map(|why| format!("{CA} does not accept the API's CA: {why}")));
    }
    Ok(obstacles)
}

/// Returns true if the proxy has an expired certificate from the operator, which is never renewed.
pub(crate) fn has_expired_operators_certificate(layout: &Layout) -> Result<bool, CliError> {
    let expiry = holdfast_tls::expiry(&layout.path(certificate(Purpose::Proxy)));
    Ok(is_operator_issued(layout, Purpose::Proxy)? && expiry.is_some_and(|expiry| expiry < SystemTime::now()))
}

async fn renew(
    layout: &Layout,
    machine: &Machine,
    purpose: Purpose,
    options: &RequestOptions,
) -> Result<Option<String>, CliError> {
    if !needs_renewal(layout, machine, purpose)? {
        return Ok(None);
    }
    let (public, private) = PublicKey::generate().map_err(|error| failed!("making a key failed: {error}"))?;
    let chain = if machine.has(MachineRole::Controller) {
        AuthorityDir::sign(&layout.path(AUTHORITY), purpose, &machine.address.to_string(), &public)
            .map_err(CliError::Failed)?
    } else {
        let request = CertificateRequest { public_key: public.to_hex() };
        machine.client(layout, options)?.sign_proxy_key(&request).await?.chain
    };
    if let Some(why) = fault(layout, machine, purpose, &chain)? {
        let name = purpose.as_str();
        return Err(failed!(
            "the old {name} certificate stays, since clients would refuse the new one: {why}"
        ));
    }
    // Check again, since the operator may have installed a certificate meanwhile.
    if !needs_renewal(layout, machine, purpose)? {
        return Ok(None);
    }
    layout.write(certificate(purpose), &format!("{OWN_MARK}\n{private}{chain}"))?;
    let path = layout.path(certificate(purpose));
    let left = holdfast_tls::expiry(&path).and_then(|expiry| expiry.duration_since(SystemTime::now()).ok());
    let left = duration(u64::try_from(left.unwrap_or_default().as_millis()).unwrap_or(u64::MAX));
    Ok(Some(format!("{} is renewed, and expires in {left}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_due_after_a_third_of_its_life_and_when_the_clock_was_ahead() {
        let day = |number: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(number * 86_400);
        let due = |now| is_due(day(100), day(190), day(now));
        assert_eq!([98, 100, 129, 130, 190, 500].map(due), [true, false, false, true, true, true]);
        assert!(is_due(day(200), day(190), day(200)), "it had expired when it was written");
    }
}
