//! Reads a new version for `templates put` and `deploy`, and uploads the directory of its `--code`.

use super::file::TemplateFile;
use super::risks;
use crate::commands::files::store::{Access, with_bar};
use crate::common::format::{clean, count, first_few};
use crate::common::{CliError, Out, failed, progress};
use holdfast_api::code::{CODE_NAMESPACE, CodeUpload};
use holdfast_api::files::{SaveId, SaveKind};
use holdfast_api::files_record::SaveFormat;
use holdfast_api::written::read_text;
use holdfast_client::Client;
use holdfast_files::{ClusterAccess, CodeSource, NewSave, Progress, Store};
use indicatif::HumanBytes;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

pub(super) const CODE_FIELD: &str = "code";
/// Files up to this size, such as token and settings files, are searched for the caller's access token.
const SEARCHED_FILE_BYTES_MAX: u64 = 8 << 10;
/// Shorter tokens are not searched for, since they could occur in a file by chance.
const SEARCHED_TOKEN_BYTES_MIN: usize = 16;

#[derive(Debug, clap::Args)]
pub(crate) struct VersionArgs {
    /// Name of the template
    pub(super) name: String,
    /// The template as TOML or JSON, such as `holdfast templates new` prints; - for standard input
    file: PathBuf,
    /// Upload this directory, which backends see read-only at /run/holdfast-code; by default the current
    /// code is kept, unless the file has a field `code`. Leaves out .git, .env, .env.* except samples, and what
    /// .holdfastignore lists. Up to 16 GiB and 200,000 files
    #[arg(long, value_name = "DIR")]
    code: Option<PathBuf>,
    /// Upload the unchanged files too, which replaces code that is damaged in the store
    #[arg(long, requires = "code")]
    upload_all: bool,
}

impl VersionArgs {
    /// Reads the file, asks about its risks unless `yes`, and uploads any code. Returns the file, and the
    /// fields to send to the controller.
    pub(super) async fn prepare(
        &self,
        client: &Client,
        access: Access<'_>,
        yes: bool,
        out: &Out,
    ) -> Result<(TemplateFile, Map<String, Value>), CliError> {
        let file = TemplateFile::read(&self.file)?;
        let mut config = file.fields();
        if !yes {
            risks::confirm_version(client, &self.name, &config, out).await?;
        }
        self.upload_into(&mut config, client, access, out).await.map_err(|error| file.explain(error))?;
        Ok((file, config))
    }

    /// With `--code`, uploads the directory and sets the field `code` of `config`.
    async fn upload_into(
        &self,
        config: &mut Map<String, Value>,
        client: &Client,
        access: Access<'_>,
        out: &Out,
    ) -> Result<(), CliError> {
        let name = self.name.as_str();
        let Some(dir) = &self.code else {
            warn_of_other_code(config, client, name, out).await;
            return Ok(());
        };
        let access = access()?;
        let source = scan(dir, &tokens(&access))?;
        notices(&source, dir).iter().for_each(|notice| out.note(&clean(notice)));
        // Drop the file's `code`: if it came from `templates show`, it names old code that may be gone.
        config.remove(CODE_FIELD);
        let mut begun = client.begin_code_upload(name, &*config).await?;
        begun.reuses &= !self.upload_all;
        let store = Store::of_code(access, name)?.with_retry_budget();
        let id = upload(client, &store, name, source, &begun, out).await?;
        config.insert(CODE_FIELD.to_owned(), id.to_string().into());
        Ok(())
    }
}

/// Warns if `config` would replace the template's current code, as an old file from `templates show` would.
async fn warn_of_other_code(config: &Map<String, Value>, client: &Client, name: &str, out: &Out) {
    if let Some(Value::String(named)) = config.get(CODE_FIELD)
        && let Ok(template) = client.template(name).await
        && let Some(Value::String(current)) = template.spawn_config.get(CODE_FIELD)
        && current != named
    {
        out.note(&clean(&format!(
            "warning: the file replaces the current code {current} with {named}; a file without the field \
             `code` keeps the current one"
        )));
    }
}

fn tokens(access: &ClusterAccess) -> BTreeSet<String> {
    let list = access.members.list();
    let secrets = list.configured().iter().filter_map(|url| list.token(url)).map(|token| token.secret());
    secrets.filter(|secret| secret.len() >= SEARCHED_TOKEN_BYTES_MIN).map(str::to_owned).collect()
}

/// Lists the files in `dir`. Fails if one contains any of the access `tokens`, as a CI checkout may.
fn scan(dir: &Path, tokens: &BTreeSet<String>) -> Result<CodeSource, CliError> {
    let _spinner = progress::spinner("listing the code");
    let source = CodeSource::scan(dir)?;
    for path in source.file_paths().map(|path| dir.join(path)) {
        // Ignore unreadable files here, since the upload reports them.
        let text = File::open(&path).and_then(|file| read_text(file, SEARCHED_FILE_BYTES_MAX));
        if text.is_ok_and(|text| tokens.iter().any(|token| text.contains(token.as_str()))) {
            return Err(CliError::Failed(clean(&format!(
                "nothing was uploaded: {} holds this command's access token, which every backend could \
                 then read; move that file, or list it in .holdfastignore",
                path.display()
            ))));
        }
    }
    Ok(source)
}

fn notices(source: &CodeSource, dir: &Path) -> Vec<String> {
    let files = count(source.files, "file");
    let mut summary = format!("{} has {files}, {}", dir.display(), HumanBytes(source.bytes));
    if source.ignored > 0 {
        summary += &format!("; .holdfastignore leaves out {}", count(source.ignored, "path"));
    }
    let venvs =
        Vec::from_iter(source.file_paths().filter(|path| path.ends_with("pyvenv.cfg")).map(Path::to_owned));
    let lists = [
        ("left out by default (`!NAME` in .holdfastignore includes one)", &source.left_out_by_default),
        ("left out as sockets, FIFOs or devices", &source.special_files),
        (
            "warning: these links point outside the code, so drones may lack their targets",
            &source.outside_links,
        ),
        ("warning: a virtualenv's scripts work only where it was made; use `pip install --target`", &venvs),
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
        // Keep no history of uploads: the cluster itself retains the code that versions and backends use.
        keep_ms: 0,
    };
    let key = store.key(CODE_NAMESPACE, name);
    let total = Some(source.bytes);
    let progress = Progress::default();
    let saving = Box::pin(key.save_code(source, new, &progress));
    let saved = with_bar("uploading", total, || progress.done(), saving).await.map_err(|error| {
        failed!("the upload has failed, so {name} is unchanged: {}", clean(&error.to_string()))
    })?;
    let Some(save) = saved else {
        out.note("the code is the same as in the last upload");
        return new.parent.ok_or_else(|| failed!("the upload has written no save"));
    };
    progress::until("committing", client.commit_code(name, save)).await?;
    out.note(&format!("uploaded {} for the code {}", HumanBytes(store.stats().uploaded_bytes), save.id));
    Ok(save.id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::ControllerUrl;
    use holdfast_client::ClientTls;
    use holdfast_files::Members;

    #[test]
    fn code_with_the_commands_own_token_is_refused_until_that_file_is_ignored() {
        let url = ControllerUrl::parse("url", "https://0123456789abcdef@127.0.0.1:9").unwrap();
        let tls = ClientTls::new(None, None).unwrap();
        let tokens = tokens(&ClusterAccess { tls, members: Members::new(&[url]), near: None });
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("app.js"), "").unwrap();
        std::fs::write(dir.path().join("ci.token"), "0123456789abcdef\n").unwrap();
        let error = scan(dir.path(), &tokens).unwrap_err().to_string();
        assert!(error.contains("ci.token holds"), "{error}");
        std::fs::write(dir.path().join(".holdfastignore"), "*.token").unwrap();
        assert_eq!(scan(dir.path(), &tokens).unwrap().files, 1);
    }

    #[test]
    fn env_files_are_named_as_left_out_and_a_virtualenv_gets_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".env", ".env.example", ".env.local", "pyvenv.cfg"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let notices = notices(&CodeSource::scan(dir.path()).unwrap(), dir.path());
        assert!(notices[0].contains("has 2 files"), "{notices:?}");
        assert!(
            notices[1].starts_with("left out") && notices[1].ends_with(": .env, .env.local"),
            "{notices:?}"
        );
        assert!(notices[2].starts_with("warning") && notices[2].ends_with(": pyvenv.cfg"), "{notices:?}");
    }
}
