//! GET `/`: the console, a web page for operators.
//!
//! The page is one self-contained document, built from the files here. Only its API calls need a token.

use crate::http::operation::{Operation, Route};
use axum::http::header;
use axum::response::{Html, IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_api::schemas::of_type;
use sha2::{Digest, Sha256};
use std::sync::LazyLock;
use utoipa::openapi::Type;

const FRAME: &str = include_str!("page.html");
const STYLE: &str = include_str!("style.css");
/// The console's script. Order matters: each part uses the declarations of earlier parts.
const SCRIPT: &str = concat!(
    include_str!("elements.js"),
    include_str!("text.js"),
    include_str!("requests.js"),
    include_str!("lease.js"),
    include_str!("listing.js"),
    include_str!("dialogs.js"),
    include_str!("details.js"),
    include_str!("health.js"),
    include_str!("views.js"),
    include_str!("sleeping.js"),
    include_str!("files.js"),
    include_str!("key.js"),
    include_str!("certificates.js"),
    include_str!("main.js"),
);

static PAGE: LazyLock<String> = LazyLock::new(|| {
    FRAME
        .replace("<style></style>", &format!("<style>{STYLE}</style>"))
        .replace("<script></script>", &format!("<script type=\"module\">{SCRIPT}</script>"))
});

/// The content security policy. It allows only the page's own style and script, and requests to this
/// controller. It forbids parsing text as HTML, so names and backends' output cannot inject markup.
static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |text: &str| format!("'sha256-{}'", STANDARD.encode(Sha256::digest(text)));
    format!(
        "default-src 'none'; script-src {}; style-src {}; img-src data:; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
        hash(SCRIPT),
        hash(STYLE),
    )
});

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/", "getConsole", "Get the console")
            .answers_with("text/html", of_type(Type::String), "A web page.")
            .ignores_unknown_parameters()
            .serve_openly(page),
    ]
}

pub async fn page() -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY.as_str()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Disable caching, so that browsers load the new page after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, Html(PAGE.as_str())).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The text between two marks, the only ones of their kind.
    fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
        let mut parts = text.split(start);
        let (_, rest) = (parts.next(), parts.next().unwrap());
        assert_eq!(parts.next(), None, "{start} stands there twice");
        let mut parts = rest.split(end);
        let inner = parts.next().unwrap();
        assert_eq!(parts.count(), 1, "{end} must stand there once");
        inner
    }

    #[tokio::test]
    async fn a_browser_runs_the_pages_own_script_and_style_only() {
        let page = page().await;
        let policy = page.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap();
        for (start, end) in [("<script type=\"module\">", "</script>"), ("<style>", "</style>")] {
            let hash = STANDARD.encode(Sha256::digest(between(&PAGE, start, end)));
            assert!(policy.contains(&format!("-src 'sha256-{hash}'")), "{policy}");
        }
        assert!(!policy.contains("unsafe"), "{policy}");
    }
}
