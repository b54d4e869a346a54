//! The input of `bench-mesh`, and the files that its machines must get from it.
//!
//! Each module has one `owned` file with one value in each line. The declaration gives all modules and their
//! values to the group `web`, which has all machines.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::{Map, Value, json};

use crate::mesh::fleet::write_app;

/// The file from which the machines' processes read the secret with which they join.
pub(super) const INVITATION: &str = "invitation";
pub(super) const INITIAL_VALUE: &str = "first";

/// The first module is `app`, which also has a secret. The first value of each module is `title`.
#[derive(Debug, Clone, Copy)]
pub(super) struct SiteSize {
    pub machines: usize,
    pub modules: usize,
    pub values: usize,
}

/// A file and its content.
pub(super) type ExpectedFile = (PathBuf, String);

impl SiteSize {
    fn other_modules(self) -> impl Iterator<Item = String> {
        (2..=self.modules).map(|number| format!("module{number}"))
    }

    fn other_values(self) -> impl Iterator<Item = String> {
        (2..=self.values).map(|number| format!("setting{number}"))
    }

    fn template(self, first_line: &str) -> String {
        let mut lines = vec![first_line.to_owned()];
        lines.extend(self.other_values().map(|name| format!("${{config:{name}}}")));
        lines.join("\n")
    }

    fn file(self, machine: &Path, module: &str, first_line: &str) -> ExpectedFile {
        let mut lines = vec![first_line];
        lines.resize(self.values, INITIAL_VALUE);
        (machine.join(format!("root/etc/{module}.conf")), lines.join("\n"))
    }

    /// Writes the modules and the declaration into a directory for `quartermaster-mesh apply`. Each template begins
    /// with `header`.
    pub(super) fn write(self, directory: &Path, header: &str) -> io::Result<()> {
        let modules = directory.join("modules");
        // A rollout gives a change to a few machines at a time. Short waits keep the measurement short.
        let rollout = json!({"min_healthy_time": "2s", "offline_timeout": "10s"});
        write_app(
            &modules,
            &self.template(&format!("{header}${{config:title}} ${{secret:password}}")),
            rollout,
        )?;

        for name in self.other_modules() {
            let dir = modules.join(&name);
            let file =
                json!({"path": format!("/etc/{name}.conf"), "template": "t", "owner-at-runtime": "owned"});
            fs::create_dir_all(dir.join("templates"))?;
            fs::write(dir.join("templates/t"), self.template(&format!("{header}${{config:title}} {name}")))?;
            fs::write(dir.join("module.json"), json!({"files": [file]}).to_string())?;
        }

        let names: Vec<_> = self.other_modules().chain(["app".to_owned()]).collect();
        let of_module: Map<String, Value> = self
            .other_values()
            .chain(["title".to_owned()])
            .map(|name| (name, INITIAL_VALUE.into()))
            .collect();
        let values: Map<String, Value> =
            names.iter().map(|name| (name.clone(), of_module.clone().into())).collect();
        let declaration = json!({
            "groups": {"web": [format!("web[1-{}]", self.machines)]},
            "assignments": {"@web": names},
            "values": {"@web": values},
        });
        fs::write(directory.join("mesh.yaml"), format!("{declaration:#}\n"))
    }

    /// The file of `app` with this title. The measurement sets the password to `good`.
    pub(crate) fn app_file(self, machine: &Path, title: &str) -> ExpectedFile {
        self.file(machine, "app", &format!("{title} good"))
    }

    pub(crate) fn initial_files(self, machine: &Path) -> Vec<ExpectedFile> {
        let other_files =
            self.other_modules().map(|name| self.file(machine, &name, &format!("{INITIAL_VALUE} {name}")));
        other_files.chain([self.app_file(machine, INITIAL_VALUE)]).collect()
    }
}
