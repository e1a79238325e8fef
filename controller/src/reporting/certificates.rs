//! The certificate summary for the status and metrics. `health::certificates` computes it.

use holdfast_api::certificates::CertificateState;
use holdfast_api::health::Health;
use std::collections::BTreeMap;

pub const FAULTS_SHOWN_MAX: usize = 50;

#[derive(Debug, Clone)]
pub struct CertificateVerdict {
    pub health: Health,
    /// Certificate counts by [`state_word`]. Includes every state, so that metrics show zeros.
    pub counts: BTreeMap<&'static str, usize>,
    /// The name and fault of each faulty certificate, the most urgent first.
    pub faults: Vec<(String, String)>,
}

impl From<Health> for CertificateVerdict {
    fn from(health: Health) -> Self {
        use CertificateState::{Expired, Failing, Pending, Valid};
        let counts = [Pending, Valid, Failing, Expired].map(|state| (state_word(state), 0)).into();
        Self { health, counts, faults: Vec::new() }
    }
}

pub fn state_word(state: CertificateState) -> &'static str {
    match state {
        CertificateState::Pending => "pending",
        CertificateState::Valid => "valid",
        CertificateState::Failing => "failing",
        CertificateState::Expired => "expired",
    }
}
