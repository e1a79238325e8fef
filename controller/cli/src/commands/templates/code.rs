//! `--code` of `holdfast templates put` and `deploy`: uploads a directory, and names it in the template.

use crate::commands::files::store::{Access, with_bar};
use crate::common::format::{clean, count, first_few};
use crate::common::{CliError, Out, progress};
use holdfast_api::code::{CODE_NAMESPACE, CodeUpload};
use holdfast_api::files::{SaveId, SaveKind};
use holdfast_api::files_record::SaveFormat;
use holdfast_client::Client;
use holdfast_files::{CodeSource, NewSave, Progress, Store};
use indicatif::HumanBytes;
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};

/// The field of a template that has the id of its code.
pub(super) const CODE_FIELD: &str = "code";

#[derive(Debug, clap::Args)]
pub(crate) struct CodeArgs {
    /// Upload this directory, which backends see read-only at /run/holdfast-code; by default the current
    /// code is kept. Leaves out .git, .env and what .holdfastignore lists. Up to 16 GiB and 200,000 files
    #[arg(long, value_name = "DIR")]
    code: Option<PathBuf>,
    /// Upload the unchanged files too, which replaces code that is damaged in the store
    #[arg(long, requires = "code")]
    upload_all: bool,
}

impl CodeArgs {
    /// With `--code`, uploads the directory and sets the field `code` of `config`.
    pub(super) async fn upload_into(
        &self,
        config: &mut Map<String, Value>,
        client: &Client,
        access: Access<'_>,
        name: &str,
        out: &Out,
    ) -> Result<(), CliError> {
        let Some(dir) = &self.code else { return Ok(()) };
        let source = scan(dir)?;
        notices(&source, dir).iter().for_each(|notice| out.note(&clean(notice)));
        // A file from `templates show` names earlier code, which may be gone.
        config.remove(CODE_FIELD);
        let mut begun = client.begin_code_upload(name, &*config).await?;
        begun.reuses &= !self.upload_all;
        let store = Store::of_code(access()?, name)?.patient();
        let id = upload(client, &store, name, source, &begun, out).await?;
        config.insert(CODE_FIELD.to_owned(), id.to_string().into());
        Ok(())
    }
}

fn scan(dir: &Path) -> Result<CodeSource, CliError> {
    let _spinner = progress::spinner("listing the code");
    Ok(CodeSource::scan(dir)?)
}

fn notices(source: &CodeSource, dir: &Path) -> Vec<String> {
    let files = count(source.files, "file");
    let mut summary = format!("{} has {files}, {}", dir.display(), HumanBytes(source.bytes));
    if source.ignored > 0 {
        summary += &format!("; .holdfastignore leaves out {}", count(source.ignored, "path"));
    }
    let lists = [
        ("left out by default (`!NAME` in .holdfastignore includes one)", &source.left_out_by_default),
        ("left out as sockets, FIFOs or devices", &source.special_files),
        (
            "warning: these links point outside the code, so drones may lack their targets",
            &source.outside_links,
        ),
    ];
    let lines = lists.into_iter().filter(|(_, paths)| !paths.is_empty()).map(|(what, paths)| {
        let paths = Vec::from_iter(paths.iter().map(|path| path.display().to_string()));
        format!("{what}: {}", first_few(&paths))
    });
    [summary].into_iter().chain(lines).collect()
}

async fn upload(
    client: &Client,
    store: &Store,
    name: &str,
    source: CodeSource,
    begun: &CodeUpload,
    out: &Out,
) -> Result<SaveId, CliError> {
    let new = NewSave {
        id: begun.id,
        kind: SaveKind::Import,
        parent: begun.head.map(|head| head.id),
        donor: None,
        logged_head: begun.head,
        reuses: begun.reuses,
        format: SaveFormat::V2,
        now_ms: begun.id.sequence,
        // The cluster pins the saves that versions and backends need.
        keep_ms: 0,
    };
    let key = store.key(CODE_NAMESPACE, name);
    let total = Some(source.bytes);
    let progress = Progress::default();
    let saving = Box::pin(key.save_code(source, new, &progress));
    let saved = with_bar("uploading", total, || progress.done(), saving).await.map_err(|error| {
        CliError::Failed(format!(
            "the upload has failed, so {name} is unchanged: {}",
            clean(&error.to_string())
        ))
    })?;
    let Some(save) = saved else {
        out.note("the code is the same as in the last upload");
        return new.parent.ok_or_else(|| CliError::Failed("the upload has written no save".to_owned()));
    };
    progress::until("committing", client.commit_code(name, save)).await?;
    out.note(&format!("uploaded {} for the code {}", HumanBytes(store.stats().uploaded_bytes), save.id));
    Ok(save.id)
}
