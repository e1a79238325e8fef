//! `holdfast machines renew`: keeps a machine's certificates valid, and its list of controllers current.
//!
//! A controller's machine signs for itself, so a cluster recovers even if it was off until all its certificates expired.

use super::layout::{AUTHORITY, CONTROLLERS, Layout, certificate};
use super::record::{Machine, known_controllers};
use super::settings_files::{WITH_CONTROLLERS, with_controllers};
use crate::common::format::duration;
use crate::common::{CliError, Out};
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::CertificateRequest;
use holdfast_client::RequestOptions;
use holdfast_joining::{AuthorityDir, Purpose};
use holdfast_tls::authority::PublicKey;
use std::time::{Duration, SystemTime};
use tokio::time::sleep;

/// Time between two looks at the certificates, which cost no request unless one is due.
const CHECK_CERTIFICATES: Duration = Duration::from_secs(2);
/// Time between two requests for the members. A new cluster's members change within seconds, and its first machines are few.
const ASK_AS_CONTROLLER: Duration = Duration::from_secs(5);
const ASK_AS_OTHER: Duration = Duration::from_secs(60);
/// The first line of a certificate's file. A proxy's without it is the operator's, and is left alone.
const OWN_MARK: &str = "# Issued by the cluster. `holdfast machines renew` replaces this file.";
/// A certificate's file counts as written in the future only beyond this, because file systems round.
const CLOCK_SLACK: Duration = Duration::from_secs(60);

/// Whether a third of a certificate's life is over, or the clock was ahead when it was issued.
fn is_due(written: SystemTime, expiry: SystemTime, now: SystemTime) -> bool {
    let lifetime = expiry.duration_since(written).unwrap_or_default();
    written > now + CLOCK_SLACK || now >= written + lifetime / 3
}

fn needs_renewal(layout: &Layout, purpose: Purpose) -> Result<bool, CliError> {
    let name = certificate(purpose);
    let path = layout.path(certificate(purpose));
    let written = path.metadata().and_then(|file| file.modified()).ok();
    let Some((written, expiry)) = written.zip(holdfast_tls::expiry(&path)) else { return Ok(true) };
    let is_operators =
        purpose == Purpose::Proxy && !layout.read(name)?.unwrap_or_default().contains(OWN_MARK);
    Ok(!is_operators && is_due(written, expiry, SystemTime::now()))
}

/// Replaces the certificates that are missing or due. Returns what it has done. The failure of one does not hold up the others.
pub(crate) async fn certificates(
    layout: &Layout,
    machine: &Machine,
    options: &RequestOptions,
) -> Result<Vec<String>, CliError> {
    let needed = [
        (MachineRole::Controller, Purpose::Api),
        (MachineRole::Controller, Purpose::Peer),
        (MachineRole::Proxy, Purpose::Proxy),
    ];
    let mut done = Vec::new();
    for (_, purpose) in needed.into_iter().filter(|(role, _)| machine.has(*role)) {
        done.extend(renew(layout, machine, purpose, options).await.transpose());
    }
    done.into_iter().collect()
}

/// Replaces one certificate and its key, if it is due.
async fn renew(
    layout: &Layout,
    machine: &Machine,
    purpose: Purpose,
    options: &RequestOptions,
) -> Result<Option<String>, CliError> {
    if !needs_renewal(layout, purpose)? {
        return Ok(None);
    }
    let (public, private) =
        PublicKey::generate().map_err(|error| CliError::Failed(format!("making a key failed: {error}")))?;
    let chain = if machine.has(MachineRole::Controller) {
        AuthorityDir::sign(&layout.path(AUTHORITY), purpose, &machine.address.to_string(), &public)
            .map_err(CliError::Failed)?
    } else {
        let request = CertificateRequest { public_key: public.to_hex() };
        machine.client(layout, options)?.sign_proxy_key(&request).await?.chain
    };
    // A public certificate may have arrived meanwhile.
    if !needs_renewal(layout, purpose)? {
        return Ok(None);
    }
    layout.write(certificate(purpose), &format!("{OWN_MARK}\n{private}{chain}"))?;
    let path = layout.path(certificate(purpose));
    let left = holdfast_tls::expiry(&path).and_then(|expiry| expiry.duration_since(SystemTime::now()).ok());
    let left = duration(u64::try_from(left.unwrap_or_default().as_millis()).unwrap_or(u64::MAX));
    Ok(Some(format!("{} is renewed, and expires in {left}", path.display())))
}

/// Running programs discover new members by themselves. This is for their next start.
async fn controllers(
    layout: &Layout,
    machine: &Machine,
    options: &RequestOptions,
) -> Result<Vec<String>, CliError> {
    let urls = machine.client(layout, options)?.own_machine().await?.controllers;
    if urls.is_empty() || urls == known_controllers(layout)? {
        return Ok(Vec::new());
    }
    for name in WITH_CONTROLLERS {
        if let Some(text) = layout.read(name)? {
            let updated = with_controllers(&text, &urls);
            if updated != text {
                layout.write(name, &updated)?;
            }
        }
    }
    layout.write(CONTROLLERS, &(urls.join("\n") + "\n"))?;
    Ok(vec![format!("the controllers are now {}", urls.join(","))])
}

pub(crate) async fn run(
    layout: &Layout,
    watch: bool,
    options: &RequestOptions,
    out: &Out,
) -> Result<(), CliError> {
    let machine = &Machine::read_existing(layout)?;
    if !watch {
        let done =
            [certificates(layout, machine, options).await?, controllers(layout, machine, options).await?]
                .concat();
        let text = if done.is_empty() { "nothing is due".to_owned() } else { done.join("\n") };
        return out.result(&done, &text);
    }
    let ask_every = if machine.has(MachineRole::Controller) { ASK_AS_CONTROLLER } else { ASK_AS_OTHER };
    // Side by side, because a request waits long for controllers whose certificates have expired.
    tokio::select! {
        left = repeat(layout, CHECK_CERTIFICATES, async || certificates(layout, machine, options).await, out) => left,
        left = repeat(layout, ask_every, async || controllers(layout, machine, options).await, out) => left,
    }
}

/// Logs what each step has done, and a failure unless it is the same as the last. Returns when the machine has left.
async fn repeat(
    layout: &Layout,
    pause: Duration,
    step: impl AsyncFn() -> Result<Vec<String>, CliError>,
    out: &Out,
) -> Result<(), CliError> {
    let mut last_failure = None;
    while Machine::read(layout)?.is_some() {
        let failure = match step().await {
            Ok(done) => {
                done.iter().for_each(|line| out.note(line));
                None
            }
            Err(error) => Some(super::plain(error).to_string()),
        };
        if let Some(failure) = failure.as_ref().filter(|_| failure != last_failure) {
            out.note(&format!("warning: {failure}; trying again"));
        }
        last_failure = failure;
        sleep(pause).await;
    }
    Ok(())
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
