//! Validates names. Each check returns a [`FieldError`] that names `field`.

use crate::address::{right_form, split};
use crate::field_error::FieldError;
use crate::limits::{CLUSTER_BYTES_MAX, NAME_BYTES_MAX, POOL_BYTES_MAX, SUBDOMAIN_BYTES_MAX};

/// Checks the id of a backend or the name of a node: `[a-z0-9-]`, 1 to [`NAME_BYTES_MAX`] bytes.
pub fn check_name(field: &'static str, value: &str) -> Result<(), FieldError> {
    if value.is_empty() {
        return Err(FieldError::new(field, "must not be empty"));
    }
    check_name_or_empty(field, value)
}

pub fn check_name_or_empty(field: &'static str, value: &str) -> Result<(), FieldError> {
    check_length(field, value, NAME_BYTES_MAX)?;
    if !value.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-') {
        return Err(FieldError::new(field, "may contain only a-z, 0-9 and '-'"));
    }
    Ok(())
}

/// Checks a pool's name, which can be any text, as in Plane. The empty name is the default pool.
pub fn check_pool(field: &'static str, value: &str) -> Result<(), FieldError> {
    check_text(field, value, POOL_BYTES_MAX)
}

/// Checks a subdomain: letters and digits, and `-` between them. It becomes a label of a host name.
pub fn check_subdomain(field: &'static str, value: &str) -> Result<(), FieldError> {
    let is_label = value.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        && !value.is_empty()
        && !value.starts_with('-')
        && !value.ends_with('-');
    if is_label && value.len() <= SUBDOMAIN_BYTES_MAX {
        return Ok(());
    }
    let problem = format!(
        "must be 1 to {SUBDOMAIN_BYTES_MAX} letters and digits, with '-' only between them, got {value:?}"
    );
    Err(FieldError::new(field, problem))
}

/// Checks a drone name: as [`check_name`], beginning with `dr`.
pub fn check_drone_name(field: &'static str, value: &str) -> Result<(), FieldError> {
    check_prefixed(field, value, "dr")
}

/// Checks the name of a proxy: as [`check_name`], beginning with `px`.
pub fn check_proxy_name(field: &'static str, value: &str) -> Result<(), FieldError> {
    check_prefixed(field, value, "px")
}

/// Checks the name of a DNS server: as [`check_name`], beginning with `ns`.
pub fn check_dns_server_name(field: &'static str, value: &str) -> Result<(), FieldError> {
    check_prefixed(field, value, "ns")
}

fn check_prefixed(field: &'static str, value: &str, prefix: &str) -> Result<(), FieldError> {
    check_name(field, value)?;
    if !value.starts_with(prefix) {
        return Err(FieldError::new(field, format!("must begin with '{prefix}'")));
    }
    Ok(())
}

/// Returns true if two cluster names are the same host in URLs. A name without a port means port 443.
pub fn is_same_cluster(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|name| name.strip_suffix(":443").unwrap_or(name));
    one.eq_ignore_ascii_case(other)
}

/// Checks a cluster name: a host name or IP address, an IPv6 address in brackets, with an optional port.
pub fn check_cluster(field: &'static str, value: &str) -> Result<(), FieldError> {
    if value.is_empty() {
        return Err(FieldError::new(field, "must not be empty"));
    }
    check_length(field, value, CLUSTER_BYTES_MAX)?;
    // Reject an interface number (`%2`), because cluster names appear in URLs.
    if split(value).is_none() || !value.is_ascii() || value.contains('%') {
        return Err(FieldError::new(
            field,
            format!("must be HOST or {}, got {value:?}", right_form(value, "")),
        ));
    }
    Ok(())
}

/// Checks free text: UTF-8 without control characters, at most `bytes_max` bytes.
pub fn check_text(field: &'static str, value: &str, bytes_max: usize) -> Result<(), FieldError> {
    check_length(field, value, bytes_max)?;
    if value.chars().any(char::is_control) {
        return Err(FieldError::new(field, "must not contain control characters"));
    }
    Ok(())
}

pub(crate) fn check_length(field: &'static str, value: &str, bytes_max: usize) -> Result<(), FieldError> {
    if value.len() > bytes_max {
        let problem = format!("is {} bytes, at most {bytes_max} are allowed", value.len());
        return Err(FieldError::new(field, problem));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_lowercase_digits_and_dashes() {
        assert!(check_name("id", "ba-0z").is_ok());
        for bad in ["", "A", "a_b", "a b", "ä", "a\n", &"a".repeat(46)] {
            assert_eq!(check_name("id", bad).map_err(|e| e.field), Err("id"), "{bad:?}");
        }
        assert!(check_name("id", &"a".repeat(45)).is_ok());
    }

    #[test]
    fn subdomains_are_labels_of_host_names() {
        for good in ["a", "0", "A-b--9", &"a".repeat(63)] {
            assert!(check_subdomain("subdomain", good).is_ok(), "{good}");
        }
        for bad in ["", "-", "-a-", "-a", "a-", "a.b", "a_b", "ä", "a b", &"a".repeat(64)] {
            assert!(check_subdomain("subdomain", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn pools_are_any_text_as_in_plane() {
        for good in ["", "GPU large_2", "größer", &"a".repeat(256)] {
            assert!(check_pool("pool", good).is_ok(), "{good}");
        }
        for bad in ["a\n", &"a".repeat(257)] {
            assert!(check_pool("pool", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn names_of_drones_proxies_and_dns_servers_have_prefixes() {
        assert!(check_drone_name("name", "dr-a").is_ok());
        assert!(check_drone_name("name", "a-dr").is_err());
        assert!(check_proxy_name("name", "px-a").is_ok() && check_proxy_name("name", "dr-a").is_err());
        assert!(
            check_dns_server_name("name", "ns-a").is_ok() && check_dns_server_name("name", "ns A").is_err()
        );
    }

    #[test]
    fn clusters_are_hosts_with_an_optional_port() {
        for good in ["localhost", "plane.example.com:443", "127.0.0.1:9090", "[::1]:80", "[::1]"] {
            assert!(check_cluster("cluster", good).is_ok(), "{good}");
        }
        for bad in ["", ":80", "a b", "host:port", "host:99999", "a/b", "a\0", "é", "[fe80::1%2]"] {
            assert!(check_cluster("cluster", bad).is_err(), "{bad:?}");
        }
        let error = check_cluster("cluster", "fe80::1:7201").unwrap_err().to_string();
        assert!(error.contains("with an IPv6 address in brackets ([fe80::1]:7201)"), "{error}");
    }

    #[test]
    fn text_has_no_control_characters_and_a_bound() {
        assert!(check_text("tag", "émoji 🦀", 64).is_ok());
        assert!(check_text("tag", "a\u{7f}", 64).is_err());
        assert!(check_text("tag", "a\0", 64).is_err());
        assert!(check_text("tag", "abc", 2).is_err());
    }
}
