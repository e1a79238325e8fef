//! The request of one of Plane's proxies for its certificate.

use bincode::{Decode, Encode};

/// See [`crate::log::Command::Certificate`]. The outcome is whether it was accepted.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CertificateRequest {
    /// Requests the right to obtain the certificate. A retry with the same random id gets the same response.
    Lease { id: String },
    /// Sets the TXT record that the certificate authority looks for.
    SetTxtRecord { txt_value: String },
    /// Gives the right back.
    Release,
}
