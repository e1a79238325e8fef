//! Records whether a template version that was released without a trial works.

use crate::backends::{BackendRecord, DroneReads};
use crate::entry::Context;
use crate::files::FileReads;
use crate::templates::{TemplateVersion, Unproven, VersionReads, put_version};
use holdfast_tables::StateError;
use holdfast_tables::old_levels::FORMAT_LEVEL_KEY_VERSIONS;

/// For a template version that became current without a canary test, records whether it works, once a backend
/// of it is ready or has terminated.
pub(crate) fn judge_unproven(cx: &mut Context, id: &str, backend: &BackendRecord) -> Result<(), StateError> {
    let from = backend.template.as_ref().filter(|_| cx.format_level >= FORMAT_LEVEL_KEY_VERSIONS);
    let Some(from) = from else { return Ok(()) };
    let view = cx.view();
    let Some(stored) = view.template_version(&from.name, from.version)? else { return Ok(()) };
    let unproven = match stored.unproven {
        Some(_) if backend.start_succeeded() => None,
        Some(Unproven::Untried)
            if backend.has_failed()
                && !view.lacked_files(backend, &view.known_drone(backend.drone.id)?)? =>
        {
            Some(Unproven::Failing { backend_id: id.to_owned(), cause: backend.cause_of_end() })
        }
        _ => return Ok(()),
    };
    put_version(cx, &from.name, from.version, &TemplateVersion { unproven, ..stored });
    Ok(())
}
