//! Parsers for flag values. Each takes the flag's name, to prefix its errors.

use holdfast_types::address::check_host_port;
use holdfast_types::quantity::{parse_duration_ms, parse_size_bytes};
use holdfast_types::{FieldError, LeaseConfig};
use std::fmt::Debug;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::str::FromStr;

const DURATION_UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
const SIZE_UNITS: [(&str, u64); 4] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("", 1)];

pub fn checked(
    flag: &'static str,
    check: fn(&'static str, &str) -> Result<(), FieldError>,
) -> impl Fn(&str) -> Result<String, FieldError> + Clone {
    move |text| check(flag, text).map(|()| text.to_owned())
}

/// Parses `--lease`. Warns if it omits the `renew` interval, which for compatibility is then 30 s, and not
/// the 10 s that apply without the flag.
pub fn lease(text: &str) -> Result<LeaseConfig, FieldError> {
    let lease: LeaseConfig = text.parse()?;
    if !text.contains("renew") {
        let [renew, outage, default] =
            [lease.renew_ms, lease.soft_terminate_ms - lease.renew_ms, LeaseConfig::default().renew_ms]
                .map(duration_text);
        holdfast_logging::line(&format!(
            "warning: --lease without renew means renew={renew}, not the default of {default}, so backends survive an outage of \
             only {outage}. Name renew to choose it."
        ));
    }
    Ok(lease)
}

pub fn number<T: FromStr + PartialOrd + Debug + Clone>(
    flag: &'static str,
    bounds: RangeInclusive<T>,
) -> impl Fn(&str) -> Result<T, FieldError> + Clone {
    move |text| match text.trim().parse() {
        Ok(number) if bounds.contains(&number) => Ok(number),
        Err(_) if text.contains(|c: char| !c.is_ascii_digit() && c != '-') => {
            Err(FieldError::new(flag, format!("must be {bounds:?}, got {text}: write it with digits only")))
        }
        _ => Err(FieldError::new(flag, format!("must be {bounds:?}, got {text}"))),
    }
}

/// Returns a parser for a duration such as `200ms` or `1h30m` within `bounds_ms`, in milliseconds.
pub fn duration_ms(
    flag: &'static str,
    bounds_ms: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, FieldError> + Clone {
    move |text| match parse_duration_ms(flag, text)? {
        ms if bounds_ms.contains(&ms) => Ok(ms),
        ms => Err(FieldError::new(flag, format!("must be {bounds_ms:?} ms, got {ms} ms"))),
    }
}

/// Returns a parser for a size such as `1048576`, `64MB` or `1.5MiB`, of at most `bytes_max` bytes.
pub fn size_bytes(flag: &'static str, bytes_max: u64) -> impl Fn(&str) -> Result<u64, FieldError> + Clone {
    move |text| {
        let problem = match parse_size_bytes(text) {
            Ok(bytes) if bytes <= bytes_max => return Ok(bytes),
            Ok(_) => format!("must be at most {}, got {text}", size_text(bytes_max)),
            Err(why) => format!("must be a number of bytes or a size like 64MiB, got {text}: {why}"),
        };
        Err(FieldError::new(flag, problem))
    }
}

/// Returns a parser for a listen address. A host name is resolved to its first address.
pub fn listen_addr(flag: &'static str) -> impl Fn(&str) -> Result<SocketAddr, FieldError> + Clone {
    move |text| {
        // Accept any literal socket address, including port 0, for which the system chooses a port.
        if let Ok(address) = text.parse() {
            return Ok(address);
        }
        check_host_port(flag, text)?;
        let unknown =
            |why| FieldError::new(flag, format!("must be an address of this machine, got {text:?}: {why}"));
        let mut addresses = text.to_socket_addrs().map_err(|error| unknown(error.to_string()))?;
        addresses.next().ok_or_else(|| unknown("it does not resolve to an address".to_owned()))
    }
}

/// Formats a duration in the largest unit that divides it evenly: `1h`, `90s`, `1500ms`.
pub fn duration_text(ms: u64) -> String {
    in_units(ms, DURATION_UNITS)
}

/// Formats a size in the largest unit that divides it evenly: `64MiB`, `1000`.
pub fn size_text(bytes: u64) -> String {
    in_units(bytes, SIZE_UNITS)
}

fn in_units(value: u64, units: [(&str, u64); 4]) -> String {
    let fits = units.iter().find(|(_, size)| value.is_multiple_of(*size));
    let (unit, size) = fits.copied().unwrap_or(("", 1));
    format!("{}{unit}", value / size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_a_clear_unit_and_a_bound() {
        let size = size_bytes("size", 2 << 30);
        for (text, bytes) in [("0", 0), ("5", 5), ("3KiB", 3 << 10), ("2 GiB", 2 << 30)] {
            assert_eq!(size(text), Ok(bytes));
        }
        for bad in ["", "-1", "1M", "3GiB", "99999999999999999999", "18446744073709551615KiB"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_value_is_read_back_from_its_text() {
        for value in [0, 1, 1_500, 60_000, 90_000, 3_600_000] {
            assert_eq!(duration_ms("d", 0..=u64::MAX)(&duration_text(value)), Ok(value));
        }
        for value in [0, 1, 1_024, 1_025, 64 << 20, 4 << 30] {
            assert_eq!(size_bytes("s", u64::MAX)(&size_text(value)), Ok(value));
        }
        assert_eq!((duration_text(3_600_000), size_text(64 << 20)), ("1h".to_owned(), "64MiB".to_owned()));
    }

    #[test]
    fn a_name_to_listen_on_is_looked_up() {
        let listen = listen_addr("listen");
        assert!(listen("localhost:7101").unwrap().ip().is_loopback());
        assert_eq!(listen("[::1]:0").unwrap().port(), 0);
    }
}
