//! Client methods that upload a template's program code, and make drones download it.

use crate::client::Client;
use crate::error::ClientError;
use futures::TryStreamExt;
use holdfast_api::code::{CodeCommit, CodeFetch, CodeUpload};
use holdfast_api::files::{FilesInfo, Save};
use holdfast_api::names::check_name;
use serde::Serialize;

impl Client {
    /// Begins a code upload for a template, which need not exist yet. This invalidates any earlier
    /// uncommitted upload. `holdfast templates put --code` performs all steps of an upload.
    pub async fn begin_code_upload(
        &self,
        template: &str,
        spawn_config: &impl Serialize,
    ) -> Result<CodeUpload, ClientError> {
        self.ask_store(self.post(path(template, "upload")?, spawn_config)?).await
    }

    /// Commits the uploaded code, a file snapshot (`save`). Its id can then be the template's `code`.
    pub async fn commit_code(&self, template: &str, save: Save) -> Result<Save, ClientError> {
        self.ask_store(self.post(path(template, "commit")?, &CodeCommit { save })?).await
    }

    /// Makes the drones that could start this template version fetch its code. Repeat until none is pending.
    pub async fn fetch_code(
        &self,
        template: &str,
        spawn_config: &impl Serialize,
    ) -> Result<CodeFetch, ClientError> {
        self.ask_store(self.post(path(template, "fetch")?, spawn_config)?).await
    }

    /// Like [`Self::list_files`], but also lists the reserved keys that hold templates' code.
    pub async fn list_files_and_code(&self) -> Result<Vec<FilesInfo>, ClientError> {
        let filter = vec![("code", Some("true".to_owned()))];
        self.listing(&["ctrl", "files"], "files", filter, None).try_collect().await
    }
}

fn path<'a>(template: &'a str, step: &'a str) -> Result<[&'a str; 5], ClientError> {
    check_name("template", template)?;
    Ok(["ctrl", "templates", template, "code", step])
}
