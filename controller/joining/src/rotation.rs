//! The steps in which CAs and the domain are replaced. It does no IO.
//!
//! ```text
//!   step      trusted      signs   served domains   new URLs under
//!   (before)  old          old     A                A
//!   trust     old, new     old     A                A
//!   switch    new, old     new     A, B             A
//!   retire    new          new     A, B             A
//!   announce  new          new     A, B             B
//! ```
//!
//! Machines that are one step apart accept each other. The caller therefore takes the next step only when all
//! have applied the last, and a cluster can stay at any step while a machine is down. The current step is
//! derived from the files, so any controller can continue.

use crate::authority_dir::{AuthorityDir, Purpose, create_ca, signer, try_signing};
use crate::pem::{CERTIFICATE, KEY, sections};
use holdfast_api::machines::CaFiles;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RotationStep {
    Trust,
    Switch,
    Retire,
    Announce,
}

impl AuthorityDir {
    pub fn is_rotating(&self) -> bool {
        sections(&self.cas.api.certificate, CERTIFICATE).len() > 1
    }

    /// Performs the next step of rotating all CAs. After [`RotationStep::Retire`], starts a new rotation.
    pub fn rotate_cas(mut self) -> Result<(RotationStep, Self), String> {
        let domains = self.settings.domains();
        let step = step_of(&self.cas.api);
        for purpose in Purpose::ALL {
            let ca = self.ca_mut(purpose);
            // Before starting a rotation, finish any interrupted domain change by retiring its old CA.
            if step == RotationStep::Trust && step_of(ca) == RotationStep::Retire {
                *ca = advanced(ca, RotationStep::Retire, purpose, &domains)?;
            }
            *ca = advanced(ca, step, purpose, &domains)?;
        }
        Ok((step, self))
    }

    /// Performs the next step of moving new URLs to `domain`. Returns `None` once the move is complete.
    pub fn move_to(mut self, domain: &str) -> Result<Option<(RotationStep, Self)>, String> {
        if self.is_rotating() {
            return Err(
                "the CAs are being rotated; finish that first with `holdfast machines rotate-ca`".to_owned()
            );
        }
        let mut domains = self.settings.all_domains.clone();
        if domains.is_empty() {
            domains.push(self.settings.domain.clone());
        }
        let is_served = domains.iter().any(|known| known == domain);
        domains.extend((!is_served).then(|| domain.to_owned()));
        let ca = &self.cas.proxy;
        let step = match step_of(ca) {
            RotationStep::Retire => RotationStep::Retire,
            _ if is_served && self.settings.domain == domain => return Ok(None),
            _ if is_served => RotationStep::Announce,
            // Switch only if the next CA can sign for `domains`. Otherwise redo `Trust` to create a new CA.
            RotationStep::Switch if next_of(ca).is_some_and(|next| try_signing(&next, &domains).is_ok()) => {
                RotationStep::Switch
            }
            _ => RotationStep::Trust,
        };
        self.cas.proxy = advanced(ca, step, Purpose::Proxy, &domains)?;
        match step {
            RotationStep::Switch => self.settings.all_domains = domains,
            RotationStep::Announce => domain.clone_into(&mut self.settings.domain),
            RotationStep::Trust | RotationStep::Retire => {}
        }
        Ok(Some((step, self)))
    }
}

fn step_of(ca: &CaFiles) -> RotationStep {
    match (sections(&ca.certificate, CERTIFICATE).len(), next_of(ca)) {
        (_, Some(_)) => RotationStep::Switch,
        (2.., None) => RotationStep::Retire,
        _ => RotationStep::Trust,
    }
}

/// Returns the CA that is already trusted and will sign next, if any.
fn next_of(ca: &CaFiles) -> Option<CaFiles> {
    let certificate = sections(&ca.certificate, CERTIFICATE).into_iter().nth(1)?;
    signer(&CaFiles { certificate, key: sections(&ca.key, KEY).into_iter().nth(1)? })
}

fn advanced(
    ca: &CaFiles,
    step: RotationStep,
    purpose: Purpose,
    domains: &[String],
) -> Result<CaFiles, String> {
    let missing = || format!("a key of the {} CA is missing", purpose.as_str());
    let current = signer(ca).ok_or_else(missing)?;
    Ok(match step {
        RotationStep::Trust => {
            let next = create_ca(purpose, domains)?;
            CaFiles { certificate: current.certificate + &next.certificate, key: current.key + &next.key }
        }
        RotationStep::Switch => {
            let next = next_of(ca).ok_or_else(missing)?;
            CaFiles { certificate: next.certificate + &current.certificate, key: next.key }
        }
        RotationStep::Retire => current,
        RotationStep::Announce => ca.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use RotationStep::{Announce, Retire, Switch, Trust};
    use holdfast_api::machines::SharedSettings;

    fn created() -> AuthorityDir {
        AuthorityDir::create(SharedSettings { domain: "a.test".into(), ..SharedSettings::default() }).unwrap()
    }

    /// Each trusts the CAs with which the other signs.
    fn assert_compatible(one: &AuthorityDir, other: &AuthorityDir) {
        other.check_domains().unwrap();
        for purpose in Purpose::ALL {
            for (signs, trusts) in [(one, other), (other, one)] {
                let signer = signer(signs.ca(purpose)).unwrap().certificate;
                assert!(trusts.ca(purpose).certificate.contains(&signer), "{purpose:?}");
            }
        }
    }

    fn moved(mut at: AuthorityDir, domain: &str, steps_max: usize) -> (Vec<RotationStep>, AuthorityDir) {
        let mut steps = Vec::new();
        while let Some((step, next)) = at.clone().move_to(domain).unwrap()
            && steps.len() < steps_max
        {
            assert_compatible(&at, &next);
            steps.push(step);
            at = next;
        }
        (steps, at)
    }

    fn rotated(mut at: AuthorityDir) -> AuthorityDir {
        for expected in [Trust, Switch, Retire] {
            let (step, next) = at.clone().rotate_cas().unwrap();
            assert_eq!(step, expected);
            assert_compatible(&at, &next);
            at = next;
        }
        at
    }

    #[test]
    fn neighbouring_steps_accept_each_other_and_nothing_of_the_old_cas_is_left() {
        let before = created();
        let after = rotated(before.clone());
        for purpose in Purpose::ALL {
            let (old, new) = (before.ca(purpose), after.ca(purpose));
            assert!(!new.certificate.contains(&old.certificate) && !new.key.contains(&old.key));
        }
        assert!(!after.is_rotating());
    }

    #[test]
    fn a_new_domain_is_announced_last_and_the_cluster_keeps_its_name_and_its_old_domain() {
        let (steps, at) = moved(created(), "b.test", 9);
        assert_eq!(steps, [Trust, Switch, Retire, Announce]);
        assert_eq!(at.settings.domains(), ["b.test", "a.test"]);
        assert_eq!(at.settings.cluster(), "connect.a.test");
        let (steps, back) = moved(rotated(at), "a.test", 9);
        assert_eq!((steps, back.settings.domain.as_str()), (vec![Announce], "a.test"));
    }

    #[test]
    fn a_change_of_the_domain_can_be_given_up_at_any_step() {
        for steps in 1..4 {
            let (_, interrupted) = moved(created(), "b.test", steps);
            assert_eq!(moved(interrupted.clone(), "c.test", 9).1.settings.domain, "c.test");
            assert_eq!(rotated(interrupted).settings.domain, "a.test");
        }
        let (_, rotating) = created().rotate_cas().unwrap();
        assert!(rotating.move_to("b.test").is_err());
    }

    #[test]
    fn an_edited_domain_is_noticed() {
        let mut edited = created();
        edited.settings.domain = "b.test".into();
        assert!(edited.check_domains().unwrap_err().contains("holdfast machines set-domain"));
    }
}
