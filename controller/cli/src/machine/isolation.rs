use super::checks::{drone_guarantees, verdict};
use super::layout::{DRONE_ENV, Layout};
use super::settings_files::ISOLATE_VARIABLE;
use super::shared::Applied;
use super::variables::{variables, with_variables};
use crate::common::CliError;
use holdfast_api::FieldError;
use holdfast_api::network::parse_range;

const CHOOSE_ISOLATION: &str = "this machine's backends are not isolated, and isolation, which is this version's \
    default, would cut them off from private networks and from clients that bypass the proxies. On a controller's \
    machine, run `holdfast machines isolate-backends` and name private addresses in each template's `egress`, or \
    keep backends as they are with `holdfast machines isolate-backends --off`. To choose for this machine alone, \
    set HOLDFAST_ISOLATE_BACKENDS to true or false in /etc/holdfast/drone.env";
const CHOOSE_USER: &str = "this machine's backends run as root, and may fail as an unprivileged user, which is this \
    version's default. In /etc/holdfast/drone.env, set HOLDFAST_BACKEND_USER=holdfast-backend and give that user \
    the files under --mount-base, or keep backends as they are with HOLDFAST_BACKEND_USER=root";

pub(crate) fn network(text: &str) -> Result<String, FieldError> {
    parse_range("allow-inbound", text).map(|(address, bits)| format!("{address}/{bits}"))
}

/// Returns the reason, if any, why a drone with `--isolate-backends` would not start on this machine.
pub(crate) async fn problem() -> Option<String> {
    let found = drone_guarantees().await.map(|all| all.into_iter().find(|it| it.what == "isolation"));
    let why = match found {
        Ok(Some(guarantee)) if guarantee.is_good => return None,
        Ok(Some(guarantee)) => guarantee.says,
        Ok(None) => "holdfast-drone has not checked isolation".to_owned(),
        Err(why) => why,
    };
    Some(format!("this machine's drone cannot isolate backends: {why}"))
}

/// Refuses an upgrade unless the drone's settings say whether backends are isolated, and as which user they
/// run. The defaults of version 0.7 (no isolation, root) differ from the current ones.
pub(crate) async fn require_choices(layout: &Layout) -> Result<(), CliError> {
    let _lock = layout.lock_with_retry().await?;
    let Some(text) = layout.read(DRONE_ENV)? else { return Ok(()) };
    let isolation = Applied::read(layout)?.and_then(|applied| applied.isolation);
    layout.update(DRONE_ENV, &with_choices(text, isolation.is_some_and(|isolation| !isolation.is_on))?)
}

/// Returns the drone's settings `text`, failing unless it sets isolation (on or off) and a backend user.
/// Version 0.7 turned isolation off by removing its variable. If `is_turned_off`, this adds it back as false.
fn with_choices(text: String, is_turned_off: bool) -> Result<String, CliError> {
    let set = variables(&text);
    let lacks = |name: &str| set.get(name).is_none_or(String::is_empty);
    let mut problems = Vec::new();
    problems.extend((lacks(ISOLATE_VARIABLE) && !is_turned_off).then(|| CHOOSE_ISOLATION.to_owned()));
    problems.extend(lacks("HOLDFAST_BACKEND_USER").then(|| CHOOSE_USER.to_owned()));
    verdict(&problems)?;
    let off = [(ISOLATE_VARIABLE.to_owned(), "false".to_owned())].into();
    Ok(if lacks(ISOLATE_VARIABLE) { with_variables(&text, &off) } else { text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_needs_a_choice_of_isolation_and_of_the_user() {
        let check = |text: &str, is_off| with_choices(text.to_owned(), is_off).map_err(|it| it.to_string());
        let user = "HOLDFAST_BACKEND_USER=root\n";
        for unset in ["", "HOLDFAST_ISOLATE_BACKENDS=\n", "#HOLDFAST_ISOLATE_BACKENDS=true\n"] {
            let refusal = check(&format!("{user}{unset}"), false).unwrap_err();
            assert!(refusal.contains(CHOOSE_ISOLATION) && !refusal.contains(CHOOSE_USER), "{refusal}");
        }
        let refusal = check("", true).unwrap_err();
        assert!(refusal.contains(CHOOSE_USER) && !refusal.contains(CHOOSE_ISOLATION), "{refusal}");

        let stated = |is_on: bool| format!("{user}HOLDFAST_ISOLATE_BACKENDS={is_on}\n");
        assert_eq!(check(user, true), Ok(stated(false)));
        assert_eq!(check(&stated(false), false), Ok(stated(false)));
        assert_eq!(check(&stated(true), true), Ok(stated(true)));
    }
}
