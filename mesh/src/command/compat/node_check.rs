//! `node check`, which `check` replaces. It reads one file, doesn't look for templates beside it, and has its
//! own output.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::files::offline::{Findings, OfflineError, check_plan, check_template, read_file, read_templates};

#[derive(Debug, Clone, clap::Args)]
pub struct NodeCheckArgs {
    /// A module's file or an assignment
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Its templates: an archive or a folder
    #[arg(long, value_name = "PATH", conflicts_with = "template")]
    templates: Option<PathBuf>,
    /// FILE is a single template
    #[arg(long)]
    template: bool,
    /// With --template: allow filters in placeholders
    #[arg(long, requires = "template")]
    filters: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl NodeCheckArgs {
    pub(crate) fn check(&self) -> Result<Findings, OfflineError> {
        let text = read_file(&self.file)?;
        if self.template {
            return Ok(check_template(&text, self.filters));
        }

        let templates = self.templates.as_deref().map(read_templates).transpose()?;
        Ok(check_plan(&text, None, templates.as_ref()))
    }

    /// Returns the lines to print. `escape` makes a line safe for a terminal.
    pub(crate) fn output(&self, findings: &Findings, escape: fn(&str) -> String) -> String {
        let Findings { faults, unknown, needs, .. } = findings;
        if self.json {
            let needs: Value = needs.iter().map(|(need, by)| json!({"need": need, "by": by})).collect();
            return format!("{:#}\n", json!({"faults": faults, "unknown": unknown, "needs": needs}));
        }

        let faults = faults.iter().map(|fault| format!("fault: {fault}"));
        let unknown = unknown.iter().map(|place| format!("unknown member: {place}"));
        let needs = needs.iter().map(|(need, by)| format!("needs {need}, named by {}", by.join(", ")));
        faults.chain(unknown).chain(needs).map(|line| escape(&line) + "\n").collect()
    }
}
