//! The flags of `holdfast connect` that say how to start a backend.

use clap::Args;
use holdfast_client::api::FieldError;
use holdfast_client::api::lease::{BACKEND_TTL_MS_MIN, parse_duration_ms};
use holdfast_client::api::names::{check_name, check_subdomain};
use holdfast_program::settings::{checked, duration_ms};

/// How to start the backend, besides what it runs.
#[derive(Debug, Default, Args)]
pub(crate) struct SpawnArgs {
    /// Id of the new backend; it must never have been used before
    #[arg(long, value_parser = checked("id", check_name))]
    pub(crate) id: Option<String>,
    /// Terminate the backend after this long without a connection
    #[arg(long = "max-idle", value_name = "DURATION", value_parser = seconds("max-idle"))]
    pub(crate) max_idle_seconds: Option<i32>,
    /// Terminate the backend this long after it starts
    #[arg(long = "lifetime", value_name = "DURATION", value_parser = seconds("lifetime"))]
    pub(crate) lifetime_seconds: Option<i32>,
    /// How long a dead machine blocks the key: at least 6s; by default the cluster's expiry. The backend survives an outage
    /// of half as long
    #[arg(long = "ttl", value_name = "DURATION", value_parser = duration_ms("ttl", BACKEND_TTL_MS_MIN..=u64::MAX))]
    pub(crate) ttl_ms: Option<u64>,
    /// Use one token for all connections, valid until the backend terminates
    #[arg(long)]
    pub(crate) static_token: bool,
    /// Serve the backend on this subdomain of the cluster
    #[arg(long, value_parser = checked("subdomain", check_subdomain))]
    pub(crate) subdomain: Option<String>,
    /// Mount a directory from the drone into the container: the key's own, or PATH under the drone's --mount-base
    #[arg(long, value_name = "PATH", num_args = 0..=1, require_equals = true, default_missing_value = "", requires = "image")]
    pub(crate) mount: Option<String>,
}

impl SpawnArgs {
    /// The first flag that was given.
    pub(crate) fn given(&self) -> Option<&'static str> {
        [
            ("--id", self.id.is_some()),
            ("--max-idle", self.max_idle_seconds.is_some()),
            ("--lifetime", self.lifetime_seconds.is_some()),
            ("--ttl", self.ttl_ms.is_some()),
            ("--static-token", self.static_token),
            ("--subdomain", self.subdomain.is_some()),
        ]
        .into_iter()
        .find_map(|(flag, given)| given.then_some(flag))
    }
}

/// A duration of whole seconds, as the API takes them.
pub(crate) fn seconds(flag: &'static str) -> impl Fn(&str) -> Result<i32, FieldError> + Clone {
    move |text| {
        let ms = parse_duration_ms(flag, text)?;
        let seconds = i32::try_from(ms / 1_000).ok().filter(|_| ms.is_multiple_of(1_000));
        seconds.ok_or_else(|| {
            FieldError::new(flag, format!("must be whole seconds, at most {} s, got {text}", i32::MAX))
        })
    }
}
