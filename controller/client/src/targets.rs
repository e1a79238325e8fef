//! Validates the controller URLs that a client is configured with.

use holdfast_api::address::advertised_url;
use holdfast_api::{ControllerUrl, FieldError};
use holdfast_members::Members;
pub use holdfast_members::URLS_MAX;

/// Validates a controller's URL and normalises it for comparison.
pub(crate) fn normal_url(url: &str) -> Result<String, FieldError> {
    advertised_url("controller URL", url)
}

pub(crate) fn given(urls: &[ControllerUrl]) -> Result<Members, FieldError> {
    let members = Members::new(urls);
    match members.order().len() {
        1..=URLS_MAX => Ok(members),
        count => Err(FieldError::new(
            "controller URL",
            format!("must be given 1 to {URLS_MAX} times, got {count}"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use crate::{Client, ClientError, URLS_MAX};

    #[test]
    fn none_or_too_many_urls_are_refused() {
        for count in [0, URLS_MAX + 1] {
            let urls = (1..=count).map(|port| format!("h:{port}")).collect();
            assert!(matches!(Client::new(urls), Err(ClientError::BadUrl(_))));
        }
    }
}
