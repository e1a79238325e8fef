//! Validates and normalises addresses and URLs, in the same way for flags, settings files and requests.

use crate::field_error::FieldError;
use std::net::Ipv6Addr;

/// Longest address or URL, in bytes: a host name has at most 253.
const ADDRESS_BYTES_MAX: usize = 300;

/// Checks `HOST:PORT`. The host is a name, an IPv4 address, or an IPv6 address in brackets.
pub fn check_host_port(field: &'static str, text: &str) -> Result<(), FieldError> {
    if text.len() <= ADDRESS_BYTES_MAX && matches!(split(text), Some((_, Some(_)))) {
        return Ok(());
    }
    Err(FieldError::new(field, format!("must be {}, got {text:?}", right_form(text, ""))))
}

/// Checks a URL that a controller advertises (no user part), and normalises it to `http://HOST:PORT`, plus
/// any path, without a trailing slash. `HOST:PORT` alone stands for `http://HOST:PORT`.
pub fn advertised_url(field: &'static str, text: &str) -> Result<String, FieldError> {
    if text.contains('@') {
        // Do not quote the value: it holds a secret, and errors are logged.
        return Err(FieldError::new(
            field,
            "must not include a user part (TOKEN@HOST): it is advertised to others",
        ));
    }
    url(field, text, &["http", "https"])
}

/// Validates and normalises a URL. `ws` becomes `http`, and `wss` becomes `https`.
pub(crate) fn url(field: &'static str, text: &str, schemes: &[&str]) -> Result<String, FieldError> {
    let text = text.trim();
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    let rest = rest.trim_end_matches('/');
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let is_sound = text.len() <= ADDRESS_BYTES_MAX
        && schemes.contains(&scheme)
        // Require a scheme or a port, since a bare word is more likely a typo than an address.
        && split(authority).is_some_and(|(_, port)| port.is_some() || text.contains("://"))
        && !path.contains(|c: char| matches!(c, '?' | '#') || c.is_whitespace() || c.is_control());
    if !is_sound {
        return Err(FieldError::new(
            field,
            format!("must be {}, got {text:?}", right_form(authority, "http://")),
        ));
    }
    let is_secure = matches!(scheme, "https" | "wss");
    Ok(format!("{}://{rest}", if is_secure { "https" } else { "http" }))
}

/// Splits `HOST` or `HOST:PORT`. Returns `None` if `text` is neither.
pub(crate) fn split(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match text.rsplit_once(':') {
        // The last colon is inside an IPv6 address, so there is no port.
        Some((_, rest)) if rest.ends_with(']') => (text, None),
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => {
            (host, Some(port.parse().ok().filter(|port| *port > 0)?))
        }
        Some(_) => return None,
        None => (text, None),
    };
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        // Allow the interface number that a link-local address needs, as in `fe80::1%2`.
        Some(v6) => v6.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok()),
        None => !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || matches!(c, '-' | '.' | '_')),
    };
    is_host.then_some((host, port))
}

/// Describes the expected form for an error about `text`, with a hint if it is a bare IPv6 address.
pub(crate) fn right_form(text: &str, scheme: &str) -> String {
    let is_v6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    let meant = match text.rsplit_once(':') {
        Some((host, port)) if is_v6(host) && port.parse::<u16>().is_ok() => format!("[{host}]:{port}"),
        _ if is_v6(text) => format!("[{text}]:PORT"),
        _ => return format!("{scheme}HOST:PORT"),
    };
    format!("{scheme}HOST:PORT with an IPv6 address in brackets ({scheme}{meant})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        for good in ["a:1", "db-1.example.com:7201", "127.0.0.1:1", "[::1]:7201", "[fe80::1%2]:7201"] {
            assert_eq!(check_host_port("listen", good), Ok(()), "{good}");
        }
        for bad in [
            "", "a", ":1", "a:", "a:x", "a:0", "a:+1", "a:65536", "a b:1", "a/b:1", "[::1]", "[a]:1", "u@a:1",
        ] {
            let error = check_host_port("listen", bad).unwrap_err().to_string();
            assert_eq!(error, format!("listen must be HOST:PORT, got {bad:?}"));
        }
        assert!(check_host_port("listen", &format!("{}:1", "a".repeat(ADDRESS_BYTES_MAX))).is_err());
    }

    #[test]
    fn an_ipv6_address_without_brackets_is_shown_with_them() {
        for (bad, meant) in
            [("::1", "[::1]:PORT"), ("fe80::1:7201", "[fe80::1]:7201"), ("::1:7201", "[::1]:7201")]
        {
            let error = check_host_port("listen", bad).unwrap_err().to_string();
            assert!(error.contains(&format!("({meant})")), "{error}");
            let error = advertised_url("url", &format!("http://{bad}")).unwrap_err().to_string();
            assert!(error.contains(&format!("(http://{meant})")), "{error}");
        }
    }

    #[test]
    fn urls_are_brought_into_one_form() {
        for (given, form) in [
            (" http://127.0.0.1:7101/ ", "http://127.0.0.1:7101"),
            ("https://a", "https://a"),
            ("http://[::1]:1/a/b//", "http://[::1]:1/a/b"),
            ("a:1", "http://a:1"),
        ] {
            assert_eq!(advertised_url("url", given).as_deref(), Ok(form));
        }
        assert_eq!(url("url", "wss://a:1", &["wss"]).as_deref(), Ok("https://a:1"));
    }

    #[test]
    fn an_unusable_url_gets_an_error_with_the_right_form() {
        for bad in [
            "",
            "a",
            "ftp://a:1",
            "ws://a:1",
            "http://",
            "http://a b",
            "http://a?x=1",
            "http://a/b#c",
            "http://a:x",
        ] {
            let error = advertised_url("url", bad).unwrap_err().to_string();
            assert_eq!(error, format!("url must be http://HOST:PORT, got {bad:?}"));
        }
        let error = advertised_url("url", "http://secret@a:1").unwrap_err().to_string();
        assert!(error.contains("must not include a user part") && !error.contains("secret"), "{error}");
    }
}
