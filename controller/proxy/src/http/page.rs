//! The page that a person sees in place of a backend's.

const PAGE: &str = include_str!("page.html");

/// Drawn inside a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sign {
    /// Something is in progress. The page loads itself again after so many seconds.
    Turning {
        reload_after_s: &'static str,
    },
    Ended,
    Problem,
    Blank,
}

/// Makes a text safe between the tags of a page's advice.
pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

/// The page. Its texts are HTML.
pub(crate) fn page(title: &str, advice: &str, sign: Sign) -> String {
    page_with_form(title, advice, sign, "")
}

/// The same with more HTML below the advice. Only the advice may contain a caller's text.
pub(crate) fn page_with_form(title: &str, advice: &str, sign: Sign, form: &str) -> String {
    let (sign, reload) = match sign {
        Sign::Turning { reload_after_s } => (
            r#"<circle class="turning" cx="24" cy="24" r="20"/>"#,
            // At an address with a fragment, a refresh only scrolls.
            format!(
                r#"
<script>onload = () => setTimeout(() => location.reload(), {reload_after_s} * 1000)</script>
<noscript><meta http-equiv="refresh" content="{reload_after_s}"></noscript>"#
            ),
        ),
        Sign::Ended => (r#"<path class="sign" d="M16 24h16"/>"#, String::new()),
        Sign::Blank => ("", String::new()),
        Sign::Problem => (r#"<path class="sign" d="M24 14v12M24 33v.1"/>"#, String::new()),
    };
    PAGE.replace("{reload}", &reload)
        .replace("{sign}", sign)
        .replace("{title}", title)
        .replace("{form}", form)
        .replace("{advice}", advice)
}
