//! Names a backend's cgroups. The scheme must never change, since later drones derive the names again.

use siphasher::sip::SipHasher13;

/// Returns a backend's cgroup name. It hashes `work_dir`, since two clusters here may use one backend id.
pub(super) fn of(backend: &str, work_dir: &str) -> String {
    let hash = SipHasher13::new().hash(&[work_dir.as_bytes(), &[0xff]].concat());
    format!("holdfast-{backend}-{hash:016x}")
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
