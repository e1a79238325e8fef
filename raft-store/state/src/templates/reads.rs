use super::records::{TemplateCounts, TemplateRecord};
use crate::entry::{CommandResult, Refusal};
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, row_keys, text};

#[ext(TemplateReads)]
pub impl<R: ReadState> View<R> {
    fn template_counts(&self) -> Result<TemplateCounts, StateError> {
        Ok(self.read(Table::Meta, row_keys::TEMPLATE_COUNTS)?.unwrap_or_default())
    }

    fn template(&self, name: &str) -> Result<Option<TemplateRecord>, StateError> {
        self.read(Table::Templates, name.as_bytes())
    }

    /// Returns the template `name`, if it exists and keys of `namespace` may use it.
    fn template_in(&self, namespace: &str, name: &str) -> Result<Option<TemplateRecord>, StateError> {
        Ok(self.template(name)?.filter(|record| record.template.serves(namespace)))
    }

    /// Like [`Self::template_in`], but refuses the command if there is no such template.
    fn usable_template(&self, namespace: &str, name: &str) -> CommandResult<TemplateRecord> {
        self.template_in(namespace, name)?.ok_or_else(|| Refusal::NoSuchTemplate(name.to_owned()).into())
    }

    fn templates(&self, after: &str, limit: usize) -> Result<Vec<(String, TemplateRecord)>, StateError> {
        self.records(Table::Templates, &row_keys::after(after.into()), None, limit, text)
    }
}
