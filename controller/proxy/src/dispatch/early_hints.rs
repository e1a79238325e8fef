//! `103 Early Hints`. hyper cannot send them, so their links are added to the final response.

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Request, StatusCode};
use parking_lot::Mutex;
use std::sync::Arc;

const LINKS_MAX: usize = 32;
const LINK_BYTES_MAX: usize = 2 * 1024;

/// The `Link` headers that a backend has sent ahead of its response.
pub(crate) struct EarlyHints(Arc<Mutex<Vec<HeaderValue>>>);

impl EarlyHints {
    pub(crate) fn collect<B>(request: &mut Request<B>) -> Self {
        let collected = Self(Arc::default());
        let links = collected.0.clone();
        hyper::ext::on_informational(request, move |hints| {
            let mut links = links.lock();
            for link in hints.headers().get_all(header::LINK) {
                if hints.status() == StatusCode::EARLY_HINTS
                    && links.len() < LINKS_MAX
                    && link.len() <= LINK_BYTES_MAX
                {
                    // Copy the bytes, since cloning the header would keep the whole read buffer alive.
                    links.extend(HeaderValue::from_bytes(link.as_bytes()));
                }
            }
        });
        collected
    }

    /// Adds the collected links that `headers` does not already have.
    pub(crate) fn add_to(self, headers: &mut HeaderMap) {
        for link in self.0.lock().drain(..) {
            if !headers.get_all(header::LINK).iter().any(|own| *own == link) {
                headers.append(header::LINK, link);
            }
        }
    }
}
