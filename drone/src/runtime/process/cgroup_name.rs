//! The name of a backend's cgroups. A drone derives it again for each backend that it inherits from another
//! version, so the name must never change.

/// `work_dir` tells backends with one id apart, since several clusters may share a machine.
pub(super) fn of(backend: &str, work_dir: &str) -> String {
    let hash = siphash_1_3(&[work_dir.as_bytes(), &[0xff]].concat());
    format!("holdfast-{backend}-{hash:016x}")
}

/// SipHash-1-3 with a key of zeros. The standard library has it only as `DefaultHasher`, which may change.
fn siphash_1_3(bytes: &[u8]) -> u64 {
    let mut state =
        [b"somepseu", b"dorandom", b"lygenera", b"tedbytes"].map(|text| u64::from_be_bytes(*text));
    let (words, rest) = bytes.as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    last[7] = bytes.len() as u8;
    for word in words.iter().copied().chain([last]).map(u64::from_le_bytes) {
        state[3] ^= word;
        state = round(state);
        state[0] ^= word;
    }
    state[2] ^= 0xff;
    let [a, b, c, d] = round(round(round(state)));
    a ^ b ^ c ^ d
}

fn round([a, b, c, d]: [u64; 4]) -> [u64; 4] {
    let mix = |sum: u64, other: u64, bits| {
        let sum = sum.wrapping_add(other);
        (sum, other.rotate_left(bits) ^ sum)
    };
    let (a, b) = mix(a, b, 13);
    let (c, d) = mix(c, d, 16);
    let (a, d) = mix(a.rotate_left(32), d, 21);
    let (c, b) = mix(c, b, 17);
    [a, b, c.rotate_left(32), d]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_are_those_of_version_0_7() {
        for (work_dir, hash) in [
            ("/var/lib/holdfast/drone/backends/ba-1/work", "d783b48c181cf206"),
            ("/d/backends/ba-12/work/", "64eaef829f4edf40"),
            ("/d/backends/ba-123/work/", "a2dae9d7bacb5162"),
            ("", "30406ea523c53def"),
        ] {
            assert_eq!(of("ba-1", work_dir), format!("holdfast-ba-1-{hash}"));
        }
    }
}
