//! Access tokens, connection tokens, and random names.

pub mod access_secrets;
pub mod connection_token;
pub mod ids;
pub mod key_url;
pub mod proxy_secret;
