use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::KeyConfig;

impl OneVersion for HostRecord {}

/// `hosts/{host name}`: the key that serves this host name. A request starts the key if necessary.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HostRecord {
    pub key: KeyConfig,
    pub template: String,
    /// Whether requests are admitted without a token.
    pub is_public: bool,
}
