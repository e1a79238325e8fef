//! Keeps the members' URLs in a machine's settings, for the next start of its programs.
//!
//! A URL is added to [`MEMBERS`] before any list of controllers gets it, and removed from there last. Even
//! after an interruption, the next update can thus tell a former member from a URL that the operator added.

use super::layout::{CONTROLLERS, Layout, MEMBERS, RECORD};
use super::settings_files::{MemberUpdate, WITH_CONTROLLERS};
use crate::common::CliError;

/// Writes `members` to every controller list, unless the settings are locked. Returns true if any changed.
pub(super) fn store(layout: &Layout, members: &[String]) -> Result<bool, CliError> {
    // Take the lock only if there is a change, since holding it makes a concurrent `init` or `join` fail.
    if members.is_empty() || pending_writes(layout, members)?.is_empty() {
        return Ok(false);
    }
    let Ok(_lock) = layout.lock() else { return Ok(false) };
    if layout.read(RECORD)?.is_none() {
        return Ok(false);
    }
    let writes = pending_writes(layout, members)?;
    writes.iter().try_for_each(|(name, text)| layout.write(name, text))?;
    Ok(writes.iter().any(|(name, _)| *name != MEMBERS))
}

/// Returns the name and new text of each outdated file, in the order in which to write them.
fn pending_writes(layout: &Layout, members: &[String]) -> Result<Vec<(&'static str, String)>, CliError> {
    let urls_in = |text: String| Vec::from_iter(text.split_whitespace().map(str::to_owned));
    let lines = |urls: &[String]| urls.join("\n") + "\n";
    let listed = layout.read(CONTROLLERS)?.map(urls_in).unwrap_or_default();
    let recorded = layout.read(MEMBERS)?.map(urls_in);
    // `written` is the URLs that Holdfast added earlier (the `MEMBERS` file), plus the current members. A
    // machine set up by version 0.5 or earlier lacks that file, but its `CONTROLLERS` list has only URLs of
    // members, so use that list instead.
    let written = MemberUpdate { written: &[], members }.apply_to_list(recorded.as_ref().unwrap_or(&listed));
    let update = MemberUpdate { written: &written, members };

    let mut writes = Vec::new();
    if recorded.as_ref() != Some(&written) {
        writes.push((MEMBERS, lines(&written)));
    }
    for name in WITH_CONTROLLERS {
        let text = layout.read(name)?.unwrap_or_default();
        let updated = update.apply_to_settings(&text);
        if updated != text {
            writes.push((name, updated));
        }
    }
    // Write the `CONTROLLERS` list last, because this machine sends its status reports to the URLs in it.
    // Before `leave` removes a controller, it waits until each machine reports to another one, and takes that
    // as proof that all of the machine's settings files name the other controller.
    let updated = update.apply_to_list(&listed);
    if updated != listed {
        writes.push((CONTROLLERS, lines(&updated)));
    }
    if written != members {
        writes.push((MEMBERS, lines(members)));
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::layout::{DRONE_ENV, PROXY_ENV};
    use crate::machine::settings_files::KEPT_CURRENT;
    use crate::machine::variables::variables;
    use std::path::Path;

    /// A machine as version 0.5 has set it up, whose proxy was then given a load balancer.
    fn installed(dir: &Path) -> Layout {
        let layout = Layout { settings: dir.into(), data: dir.into(), trial_dir: Some(dir.into()) };
        layout.write(RECORD, "{}").unwrap();
        layout.write(CONTROLLERS, "https://a\n").unwrap();
        for (name, urls) in [(DRONE_ENV, "https://a"), (PROXY_ENV, "https://lb,https://a")] {
            layout.write(name, &format!("{KEPT_CURRENT}\nHOLDFAST_CONTROLLER={urls}\n")).unwrap();
        }
        layout
    }

    fn lists(layout: &Layout) -> [String; 3] {
        [CONTROLLERS, DRONE_ENV, PROXY_ENV].map(|name| {
            let text = layout.read(name).unwrap().unwrap();
            variables(&text).remove("HOLDFAST_CONTROLLER").unwrap_or(text)
        })
    }

    #[test]
    fn an_update_that_is_interrupted_after_any_file_leaves_no_former_member_behind() {
        for count in 0..=5 {
            let dir = tempfile::tempdir().unwrap();
            let layout = installed(dir.path());
            let writes = pending_writes(&layout, &["https://b".into()]).unwrap();
            assert_eq!(writes.len(), 5);
            for (name, text) in &writes[..count] {
                layout.write(name, text).unwrap();
            }
            assert!(store(&layout, &["https://c".into()]).unwrap());
            assert_eq!(lists(&layout), ["https://c\n", "https://c", "https://lb,https://c"], "{count}");
            assert_eq!(pending_writes(&layout, &["https://c".into()]).unwrap(), []);
        }
    }

    #[test]
    fn the_settings_follow_when_the_operator_has_named_the_only_member() {
        let dir = tempfile::tempdir().unwrap();
        let layout = installed(dir.path());
        assert!(!store(&layout, &["https://a".into()]).unwrap());
        layout.write(CONTROLLERS, "https://b\n").unwrap();
        assert!(store(&layout, &["https://b".into()]).unwrap());
        assert_eq!(lists(&layout), ["https://b\n", "https://b", "https://lb,https://b"]);
    }

    #[test]
    fn nothing_is_written_for_no_members_or_on_a_machine_that_leaves() {
        let dir = tempfile::tempdir().unwrap();
        let layout = installed(dir.path());
        let before = lists(&layout);
        assert!(!store(&layout, &[]).unwrap());
        let lock = layout.lock().unwrap();
        assert!(!store(&layout, &["https://b".into()]).unwrap());
        std::fs::remove_file(layout.path(RECORD)).unwrap();
        drop(lock);
        assert!(!store(&layout, &["https://b".into()]).unwrap());
        assert_eq!(lists(&layout), before);
    }
}
