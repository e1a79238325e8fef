//! The HTML status page that the proxy shows instead of a backend's response.

const PAGE: &str = include_str!("page.html");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageIcon {
    /// A spinner. The page reloads itself after `reload_after_s` seconds.
    Turning {
        reload_after_s: &'static str,
    },
    Ended,
    Problem,
    Blank,
}

/// Escapes `text` for use between HTML tags, but not in an attribute.
pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

/// Renders a status page. `title` and `advice` are HTML.
pub(crate) fn page(title: &str, advice: &str, sign: PageIcon) -> String {
    page_with_form(title, advice, sign, "")
}

/// Renders a status page with the HTML `form` below the advice. Only `advice` may contain a user's text.
pub(crate) fn page_with_form(title: &str, advice: &str, sign: PageIcon, form: &str) -> String {
    let (sign, reload) = match sign {
        PageIcon::Turning { reload_after_s } => (
            r#"<circle class="turning" cx="24" cy="24" r="20"/>"#,
            // Reload by script, since at a URL with a fragment a meta refresh only scrolls.
            format!(
                r#"
<script>onload = () => setTimeout(() => location.reload(), {reload_after_s} * 1000)</script>
<noscript><meta http-equiv="refresh" content="{reload_after_s}"></noscript>"#
            ),
        ),
        PageIcon::Ended => (r#"<path class="sign" d="M16 24h16"/>"#, String::new()),
        PageIcon::Blank => ("", String::new()),
        PageIcon::Problem => (r#"<path class="sign" d="M24 14v12M24 33v.1"/>"#, String::new()),
    };
    PAGE.replace("{reload}", &reload)
        .replace("{sign}", sign)
        .replace("{title}", title)
        .replace("{form}", form)
        .replace("{advice}", advice)
}
