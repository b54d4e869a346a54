//! The entries of a plan's `files` that have no template: files that must be absent, directories and links.
//!
//! They differ from other files in `owner-at-runtime`. A release that doesn't know them rejects that value, and
//! with it the whole plan, whereas it would ignore a new list.

use serde::Serialize;

use super::shape::{Attributes, OnChange, WriteMode};
use super::write;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathPlan {
    /// Absolute path.
    pub path: String,
    /// [`WriteMode::Absent`], [`WriteMode::Directory`] or [`WriteMode::Link`].
    pub write: WriteMode,
    pub on_change: Option<OnChange>,
    /// Only a directory has any.
    pub attributes: Attributes,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct PathOut<'a> {
    path: &'a str,
    owner_at_runtime: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    validate: Option<&'a Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "write::on_change")]
    on_change: Option<OnChange>,
    #[serde(flatten)]
    attributes: &'a Attributes,
}

impl PathPlan {
    pub(super) fn out<'a>(&'a self, validate: Option<&'a Vec<String>>) -> PathOut<'a> {
        PathOut {
            path: &self.path,
            owner_at_runtime: self.write.as_str(),
            target: self.write.link_target(),
            validate,
            on_change: self.on_change.clone(),
            attributes: &self.attributes,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::plan::read_module_file;

    #[test]
    fn fields_must_fit_the_kind_of_path() {
        for (fields, place) in [
            (r#""absent","template":"t""#, Some("files[0].template")),
            (r#""absent","mode":"0600""#, Some("files[0].mode")),
            (r#""absent","validate":["check"]"#, None),
            (r#""directory","validate":["check"]"#, Some("files[0].validate")),
            (r#""directory","mode":"4755""#, Some("files[0].mode")),
            (r#""directory","mode":"2770","group":"app""#, None),
            (r#""directory","target":"/b""#, Some("files[0].target")),
            (r#""link","target":"../b","validate":["check"]"#, None),
            (r#""link""#, Some("files[0].target")),
            (r#""link","target":"""#, Some("files[0].target")),
            (r#""link","target":"b\n""#, Some("files[0].target")),
            (r#""link","target":"/a""#, Some("files[0].target")),
            (r#""link","target":"a""#, Some("files[0].target")),
            (r#""link","target":"/b","template":"t""#, Some("files[0].template")),
            (r#""link","target":"/b","mode":"0644""#, Some("files[0].mode")),
        ] {
            let text = format!(r#"{{"files":[{{"path":"/a","owner-at-runtime":{fields}}}]}}"#);
            assert_eq!(
                read_module_file(text.as_bytes()).err().map(|fault| fault.place).as_deref(),
                place,
                "{fields}"
            );
        }
    }
}
