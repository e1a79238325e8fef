use bincode::{Decode, Encode};

/// A Plane proxy's step in obtaining its certificate. The result is [`crate::entry::Accepted`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CertificateRequest {
    /// Requests the lease to obtain the certificate. A retry with the same random `id` is idempotent.
    Lease {
        id: String,
    },
    /// Sets the TXT record that the certificate authority validates.
    SetTxtRecord {
        txt_value: String,
    },
    Release,
}
