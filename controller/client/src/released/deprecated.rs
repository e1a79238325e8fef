//! Names that version 0.1 exported.

use crate::{ClientError, client, policy, targets, transport};
use std::time::Duration;

/// The former name of [`crate::api`].
#[deprecated = "use `holdfast_client::api`"]
pub mod wire {
    pub use crate::api::*;

    /// The errors of the API.
    pub mod error {
        pub use holdfast_api::FieldError;
        pub use holdfast_api::error::*;
    }

    /// The former home of [`KeyConfig`].
    pub mod key {
        pub use holdfast_api::KeyConfig;
    }

    /// The bodies of requests and responses.
    pub mod http {
        pub use crate::api::http::*;

        /// The former name of [`SetMember`].
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub struct AddMember {
            /// An id that no member ever had, or the member whose address changes.
            pub id: u64,
            /// Where its peers reach it, `HOST:PORT`.
            pub peer_addr: String,
            /// Ignored.
            #[serde(default)]
            pub joining: bool,
            /// Ignored.
            #[serde(default)]
            pub protocol: u32,
        }

        /// Keeps the signature of `Client::set_member` unchanged. Each use leaks a copy of the address.
        #[allow(deprecated, reason = "it is the alias itself")]
        impl std::ops::Deref for AddMember {
            type Target = SetMember;

            fn deref(&self) -> &SetMember {
                Box::leak(Box::new(SetMember { id: Some(self.id), peer_addr: self.peer_addr.clone() }))
            }
        }
    }
}

/// The default of [`crate::RequestOptions::deadline_ms`].
#[deprecated = "use `RequestOptions::default()`"]
pub const DEADLINE_MS_DEFAULT: u64 = policy::DEADLINE_MS_DEFAULT;
/// The default of [`crate::RequestOptions::all_unreachable_ms`].
#[deprecated = "use `RequestOptions::default()`"]
pub const ALL_UNREACHABLE_MS_DEFAULT: u64 = policy::ALL_UNREACHABLE_MS_DEFAULT;
/// The default of [`crate::RequestOptions::attempt_ms`].
#[deprecated = "use `RequestOptions::default()`"]
pub const ATTEMPT_MS_DEFAULT: u64 = policy::ATTEMPT_MS_DEFAULT;
/// The first pause between two attempts.
#[deprecated = "the client paces its attempts itself"]
pub const BACKOFF_MS_MIN: u64 = policy::BACKOFF_MS_MIN;
/// The longest pause between two attempts.
#[deprecated = "the client paces its attempts itself"]
pub const BACKOFF_MS_MAX: u64 = policy::BACKOFF_MS_MAX;
/// How long the download of a backup may be silent.
#[deprecated = "the client times the download itself"]
pub const SNAPSHOT_SILENCE: Duration = client::SNAPSHOT_SILENCE;

/// Checks a controller's URL and returns the form in which URLs are compared.
#[deprecated = "use `api::ControllerUrl::parse`"]
pub fn normal_url(url: &str) -> Result<String, ClientError> {
    Ok(targets::normal_url(url)?)
}

/// A new value for [`crate::RequestOptions::idempotency_key`].
#[deprecated = "the client draws one for each request"]
pub fn random_idempotency_key() -> String {
    transport::random_idempotency_key()
}
