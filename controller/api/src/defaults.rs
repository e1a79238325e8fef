//! Template settings whose default changed after release 0.7: `files.save`, `files.home`, `probe_as_visitor`.
//!
//! If a request omits one, it gets the new, safe default. If a template stored by 0.7 omits one, it keeps the
//! old, unsafe default. Controllers therefore store and show these settings explicitly, so that a template
//! behaves the same after it is read back and stored again.

use crate::http::{RunOptions, SpawnConfig};
use holdfast_types::files::CACHE_PATTERN;
use serde_json::{Value, json};

/// The name of [`SpawnConfig::probe_as_visitor`].
pub const PROBE: &str = "probe_as_visitor";
const SAVE: &str = "files.save";
const HOME: &str = "files.home";

/// Returns whether `HOME` defaults to the key's directory. It does not for containers, whose image may need
/// its own home directory.
fn is_home_by_default(executable: &Value) -> bool {
    executable.get("command").is_some() && executable["env"].get("HOME").is_none()
}

/// Fills in the default for `files.home`. If that is true, also excludes `~/.cache` from saves.
pub fn choose_home(config: &mut SpawnConfig) {
    let Some(files) = config.files.as_mut().filter(|files| files.home.is_none()) else { return };
    let is_home = is_home_by_default(&config.executable);
    files.home = Some(is_home);
    if is_home && !files.exclude.iter().any(|pattern| pattern == CACHE_PATTERN) {
        // Insert the exclusion first, so that the request's own patterns can override it.
        files.exclude.insert(0, CACHE_PATTERN.to_owned());
    }
}

/// Returns the names of the settings with a changed default that apply to `template` but are not set in it.
pub fn unset(template: &Value) -> Vec<&'static str> {
    let has_http_probes =
        !matches!(template["ready"].as_str(), Some("tcp" | "none")) || !template["live"].is_null();
    let files = &template["files"];
    let has_files = files.is_object() || files == true;
    let settings = [
        (SAVE, has_files && files["save"].is_null()),
        (HOME, has_files && files["home"].is_null() && is_home_by_default(&template["executable"])),
        (PROBE, template.is_object() && has_http_probes && template[PROBE].is_null()),
    ];
    settings.into_iter().filter_map(|(name, is_unset)| is_unset.then_some(name)).collect()
}

/// Makes the [`unset`] settings explicit in `template`, taking their values from its parsed `options`.
pub fn write_out(template: &mut Value, options: &RunOptions) {
    for name in unset(template) {
        if name == PROBE {
            template[PROBE] = options.probe_as_visitor.into();
        } else if let Some(files) = &options.files {
            let written = &mut template["files"];
            if !written.is_object() {
                *written = json!({});
            }
            if name == SAVE {
                written["save"] = json!(files.save);
            } else {
                written["home"] = json!(files.home);
                if !files.exclude.is_empty() {
                    written["exclude"] = json!(files.exclude);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::FilesConfig;
    use serde::Deserialize;

    /// Returns the `RunOptions` that a controller derives from `request`.
    fn requested(request: &Value) -> RunOptions {
        let mut config = SpawnConfig::deserialize(request).unwrap();
        choose_home(&mut config);
        config.check().unwrap();
        config.run_options()
    }

    #[test]
    fn a_request_gets_the_safe_values_unless_it_names_others() {
        let process = json!({"command": ["a"]});
        for (executable, files, expected) in [
            (&process, json!(true), json!(["always", true, ["/.cache"]])),
            (&process, json!(FilesConfig::default()), json!(["always", true, ["/.cache"]])),
            (&process, json!({"exclude": ["!/.cache"]}), json!(["always", true, ["/.cache", "!/.cache"]])),
            (&process, json!({"home": true, "save": "response"}), json!(["response", true, []])),
            (&process, json!(FilesConfig::default().with_home(false)), json!(["always", false, []])),
            (&json!({"command": ["a"], "env": {"HOME": "/h"}}), json!({}), json!(["always", false, []])),
            (&json!({"image": "i"}), json!(FilesConfig::default()), json!(["always", false, []])),
        ] {
            let got = requested(&json!({"executable": executable, "files": files})).files.unwrap();
            assert_eq!(json!([got.save, got.home, got.exclude]), expected, "{executable} {files}");
        }
        requested(&json!({"executable": process, "files": {"exclude": vec!["x"; 128]}}));
        assert_eq!(json!(SpawnConfig::new(process).with_probe_as_visitor(false))[PROBE], false);
    }

    #[test]
    fn a_template_of_0_7_is_shown_so_that_a_request_with_it_behaves_the_same() {
        let stored = RunOptions::deserialize(json!({"files": {}})).unwrap();
        let mut template = json!({"executable": {"command": ["a"]}, "files": true});
        assert_eq!(unset(&template), [SAVE, HOME, PROBE]);
        write_out(&mut template, &stored);
        assert_eq!(template["files"], json!({"save": "response", "home": false}));
        assert_eq!(template[PROBE], false);
        assert_eq!((requested(&template), unset(&template)), (stored, Vec::new()));
    }

    #[test]
    fn a_setting_that_makes_no_difference_to_a_template_is_not_named() {
        let mut worker = json!({"executable": {"image": "i"}, "files": {"save": "always"}, "ready": "none"});
        assert_eq!(unset(&worker), [""; 0]);
        worker["live"] = json!({"http": "/"});
        assert_eq!(unset(&worker), [PROBE]);
    }
}
