//! A template's code: beginning and committing an upload, naming it in a version, and sending it to drones.

use super::{drones, parse};
use crate::app::{App, Consistency};
use crate::code::{self, fenced, unavailable};
use crate::error::Failure;
use crate::files::status::{not_owned, unclaimed_message};
use crate::http::args::{PathArgs, Write};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use axum::Json;
use axum::extract::State;
use holdfast_api::code::{CODE_DIR, CodeCommit, CodeFetch, CodeUpload, code_key};
use holdfast_api::files_record::{FilesRecord, Generation, Save, SaveId, SaveKind};
use holdfast_api::names::check_name;
use holdfast_api::templates::TemplateConfig;
use holdfast_api::time::WallTime;
use holdfast_state::backends::DroneRecord;
use holdfast_state::entry::Refusal;
use holdfast_state::files::{CodeAction, CodeReads, FileReads};
use holdfast_state::templates::{Template, TemplateReads};
use holdfast_tables::{ReadState, View};
use serde_json::Value;
use std::collections::BTreeMap;

pub(super) const UNAVAILABLE: &str =
    "`NoLeader`, `Overloaded`. `FilesUnavailable`: the store cannot be used.";
pub(super) const FENCED: &str = "`NotHolder`: the upload is over.";

pub fn routes() -> Vec<Route> {
    let post = |path, id, summary| Operation::post(path, id, summary).of_template();
    vec![
        post("/ctrl/templates/{name}/code/upload", "beginCodeUpload", "Begin an upload of a template's code")
            .about(
                "The template need not exist yet. The caller then writes a save, commits it, and stores a \
                 version with its id as `code`. Any earlier upload for this template is over.",
            )
            .body::<TemplateConfig>()
            .answers::<CodeUpload>("The upload may take 6 hours.")
            .refuses(400, "`InvalidRequest`, `NoClusterProvided`.")
            .refuses(409, FENCED)
            .refuses(503, UNAVAILABLE)
            .serve(Users::Admins, begin),
        post(
            "/ctrl/templates/{name}/code/commit",
            "commitCodeUpload",
            "Finish an upload of a template's code",
        )
        .about("It is safe to repeat.")
        .body::<CodeCommit>()
        .answers::<Save>("A version may name it. Until one does, it is kept for about 6 hours.")
        .refuses(404, "`NotFound`: no controller has all of the save.")
        .refuses(409, FENCED)
        .refuses(503, UNAVAILABLE)
        .serve(Users::Admins, commit),
        post("/ctrl/templates/{name}/code/fetch", "fetchCode", "Have the drones download a template's code")
            .about("It stores no version, and waits about 2 s. Repeat it while drones are `pending`.")
            .body::<TemplateConfig>()
            .answers::<CodeFetch>("It is empty for a template without code.")
            .refuses(400, "`InvalidRequest`, `NoClusterProvided`.")
            .serve(Users::Admins, fetch),
    ]
}

/// The code that a request wants a template's new version to have.
#[derive(Debug, Clone, Copy)]
pub(super) enum WantedCode {
    Current,
    Removed,
    Save(SaveId),
}

impl WantedCode {
    /// Adds the wanted code to `template`, a new version of the template `name`.
    pub(super) fn add_to<R: ReadState>(
        self,
        mut template: Template,
        view: &View<R>,
        name: &str,
    ) -> Result<Template, Failure> {
        let code = match self {
            Self::Current => view.template(name)?.and_then(|record| record.template.launch.code().cloned()),
            Self::Removed => None,
            Self::Save(id) => Some(view.code(name, id)?.ok_or(Refusal::NoSuchCode(id))?),
        };
        if let Some(code) = code {
            let mut source: Value = serde_json::from_str(&template.source_json).unwrap_or_default();
            source["code"] = code.save.id.to_string().into();
            template.source_json = source.to_string();
            template.launch = template.launch.with_code(code);
        }
        Ok(template)
    }
}

pub(super) fn missing_code(template: &Template) -> Option<String> {
    let mention = [CODE_DIR, "HOLDFAST_CODE_DIR"].into_iter().find(|it| template.source_json.contains(it))?;
    let warning = format!("the template uses {mention}, but has no code; upload it with `--code DIR`");
    template.launch.code().is_none().then_some(warning)
}

/// Returns the store that already has the code, or else the one that most of `drones` use.
fn choose_store<'a>(record: &'a FilesRecord, drones: &'a [DroneRecord]) -> Option<&'a str> {
    if record.has_content() || !record.checkpoints.saves.is_empty() {
        return Some(&record.store);
    }
    let mut counts = BTreeMap::<&str, usize>::new();
    for store in drones.iter().filter_map(|drone| drone.scheduling().condition.code_store()) {
        *counts.entry(store).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(store, _)| store)
}

async fn begin(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Json<CodeUpload>, Failure> {
    check_name("name", &name)?;
    let (template, _) = parse(&write.body, &app.settings)?;
    let view = app.read(Consistency::Linearizable).await?.view;
    let before = view.files(&code_key(&name))?.unwrap_or_default();
    let drones = drones::matching(&app, &template).await?;
    let store = choose_store(&before, &drones).ok_or_else(|| unavailable(drones::NO_DRONE_FOR_CODE))?;
    view.files_store(store)?.ok_or_else(|| unavailable(&unclaimed_message(store)))?;
    let epoch = view.owned_files_store(store)?.ok_or_else(|| unavailable(&not_owned(store)))?.epoch;
    let (record, token) = code::propose(&app, &name, (store, epoch), CodeAction::Begin).await?;
    // Let the client reuse the last upload's blocks only if that upload is kept as a checkpoint and the
    // store's ownership epoch is unchanged. Otherwise the blocks may have been deleted.
    let is_pinned = record.head_id().is_some_and(|head| record.checkpoints.ids().contains(&head));
    Ok(Json(CodeUpload {
        id: SaveId::next(Generation { epoch, token }, None, WallTime::now().wall_ms()),
        head: record.head,
        reuses: is_pinned && record.is_current(epoch),
    }))
}

async fn commit(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Json<Save>, Failure> {
    check_name("name", &name)?;
    let CodeCommit { save } = write.json()?;
    if save.kind != SaveKind::Import {
        return Err(Failure::invalid("save.kind", "must be import"));
    }
    let view = app.read(Consistency::Linearizable).await?.view;
    let store = view.files(&code_key(&name))?.ok_or_else(fenced)?.store;
    code::propose(&app, &name, (store.as_str(), save.id.generation.epoch), CodeAction::Commit(save)).await?;
    Ok(Json(save))
}

async fn fetch(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Json<CodeFetch>, Failure> {
    check_name("name", &name)?;
    let (template, wanted) = parse(&write.body, &app.settings)?;
    let view = app.read(Consistency::Linearizable).await?.view;
    let template = wanted.add_to(template, &view, &name)?;
    let Some(code) = template.launch.code() else { return Ok(Json(CodeFetch::default())) };
    let store = view.code_store(&template.launch)?;
    let mut drones = drones::matching(&app, &template).await?;
    drones.retain(|drone| drone.can_fetch_code(store.as_deref()) && !drone.draining && !drone.stopping);
    drones.retain(|drone| drone.isolates_backends() || !template.launch.needs_isolation());
    Ok(Json(code::fetch::fetch(&app, code, drones).await))
}
