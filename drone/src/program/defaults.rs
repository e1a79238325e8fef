//! The defaults of `--isolate-backends` and `--backend-user`.
//!
//! Up to 0.7, backends shared their machine and ran as the drone's user by default, and an application may
//! depend on that. A drone therefore keeps those defaults on a data directory that such a release has used,
//! and refuses reloads, until its operator has chosen.

use super::last_settings::LastSettings;
use crate::config::Config;
use holdfast_guard::Credentials;
use nix::unistd::Uid;

/// The value of `--backend-user` that forces no user on backends.
const ROOT: &str = "root";
/// A root drone runs backends as the first of these users that the machine has.
const USERS: [&str; 2] = ["holdfast-backend", "nobody"];
const NOBODY_ID: &str = "65534";

const CHOOSE_ISOLATION: &str = "this drone's backends are not isolated, and isolation, which is this version's \
    default, would cut them off from private networks and from clients that bypass the proxies. Set \
    HOLDFAST_ISOLATE_BACKENDS=true and name private addresses in each template's `egress`, or keep backends as \
    they are with HOLDFAST_ISOLATE_BACKENDS=false";
const CHOOSE_USER: &str = "this drone's backends run as root, and may fail as an unprivileged user, which is this \
    version's default. Set HOLDFAST_BACKEND_USER=holdfast-backend and give that user the files under \
    --mount-base, or keep backends as they are with HOLDFAST_BACKEND_USER=root";

/// Fills in `--isolate-backends` and `--backend-user`, given the previous drone's settings. Returns the
/// choices that the operator still has to make. Afterwards, `backend_user` is `None` if no user is forced.
pub fn apply(config: &mut Config, last: Option<&LastSettings>) -> Vec<&'static str> {
    let keeps_old = last.is_some_and(|last| !last.has_safe_defaults);
    let user = USERS.into_iter().find(|user| Credentials::find(user).is_ok()).unwrap_or(NOBODY_ID);
    fill_in(config, keeps_old, Uid::effective().is_root().then_some(user))
}

/// Sets the defaults for [`apply`]. `keeps_old` selects those of release 0.7. `default_user` is `None` unless
/// the drone runs as root.
fn fill_in(config: &mut Config, keeps_old: bool, default_user: Option<&str>) -> Vec<&'static str> {
    let mut choices = Vec::new();
    if keeps_old && config.isolate_backends.is_none() {
        config.isolate_backends = Some(false);
        choices.push(CHOOSE_ISOLATION);
    }
    match config.backend_user.as_deref() {
        Some(ROOT) => config.backend_user = None,
        Some(_) => {}
        None if keeps_old => choices.extend(default_user.map(|_| CHOOSE_USER)),
        None => config.backend_user = default_user.map(str::to_owned),
    }
    choices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flag_or_an_earlier_release_gives_up_isolation_or_the_unprivileged_user() {
        let nobody = Some("nobody");
        for (flags, keeps_old, default_user, expected) in [
            ("", false, nobody, (true, nobody, vec![])),
            ("--shared-user", false, None, (true, None, vec![])),
            ("--isolate-backends=false", false, nobody, (false, nobody, vec![])),
            ("--backend-user root", false, nobody, (true, None, vec![])),
            ("", true, nobody, (false, None, vec![CHOOSE_ISOLATION, CHOOSE_USER])),
            ("", true, None, (false, None, vec![CHOOSE_ISOLATION])),
            ("--isolate-backends", true, nobody, (true, None, vec![CHOOSE_USER])),
            ("--backend-user app", true, nobody, (false, Some("app"), vec![CHOOSE_ISOLATION])),
            ("--isolate-backends false --backend-user root", true, nobody, (false, None, vec![])),
        ] {
            let line = format!("holdfast-drone --controller=http://h:1 --cluster=c --data-dir=/d {flags}");
            let mut config = Config::read(line.split_whitespace(), |_| None).unwrap();
            let choices = fill_in(&mut config, keeps_old, default_user);
            let found = (config.isolates_backends(), config.backend_user.as_deref(), choices);
            assert_eq!(found, expected, "{flags:?}, keeps_old: {keeps_old}");
        }
    }
}
