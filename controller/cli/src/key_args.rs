//! How a command names a key.

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// Name of the key
    pub(crate) name: String,
    /// Namespace of the key
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) namespace: String,
}
