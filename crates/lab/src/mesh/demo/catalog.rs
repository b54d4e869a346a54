//! The demo's modules: a web app, its database on another machine, and a collector of shell snippets.

use std::io;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

/// The machine of the web app and the collector.
pub(super) const WEB: &str = "web1";
pub(super) const DB: &str = "db1";

/// Settings of the modules on this machine.
#[derive(Debug)]
pub(super) struct Catalog {
    /// Contains the machines' root directories, by name.
    pub(super) dir: PathBuf,
    /// How to notify the web app of changes.
    pub(super) on_change: Value,
    /// The owner of the web app's files; `None` if we may not change owners.
    pub(super) owner: Option<String>,
}

pub(super) struct DemoModule {
    pub(super) name: &'static str,
    /// The machine it is assigned to.
    pub(super) machine: &'static str,
    declaration: Value,
    templates: &'static [(&'static str, &'static str)],
}

impl Catalog {
    /// The path of a file on a machine.
    pub(super) fn file(&self, machine: &str, path: &str) -> PathBuf {
        self.dir.join(machine).join("root").join(path)
    }

    fn path(&self, machine: &str, path: &str) -> String {
        self.file(machine, path).to_string_lossy().into_owned()
    }

    /// The three modules. The database comes before the web app that uses it.
    pub(super) fn modules(&self) -> [DemoModule; 3] {
        [self.db(), self.web(), self.shell()]
    }

    /// Offers the service `sql`. `${consumers:sql}` lists the modules that use it, with their passwords.
    fn db(&self) -> DemoModule {
        let declaration = json!({
            "files": [
                {"path": self.path(DB, "etc/db/db.conf"), "template": "db.conf", "owner-at-runtime": "owned"},
                {"path": self.path(DB, "etc/db/consumers.json"), "template": "consumers.json", "owner-at-runtime": "owned", "mode": "0600"},
            ],
            "placement": {"dir": {"data": "/var/lib/db"}},
            "provides": ["sql"],
        });
        let templates = &[
            ("db.conf", "data = ${dir:data}\nlisten = ${port:sql}\n"),
            ("consumers.json", "${consumers:sql}"),
        ];
        DemoModule { name: "db", machine: DB, declaration, templates }
    }

    /// Uses the service `sql` (`provisions`), with a password that both sides get (`pair`). `${bound:sql:…}`
    /// is what the database answers: the user and the address. `items` adds a snippet for the collector.
    fn web(&self) -> DemoModule {
        let mut conf = json!({
            "path": self.path(WEB, "etc/web/web.conf"), "template": "web.conf", "owner-at-runtime": "owned", "format": "ini",
            "on-change": self.on_change,
        });
        if let (Some(owner), Some(conf)) = (&self.owner, conf.as_object_mut()) {
            conf.insert("owner".to_owned(), owner.as_str().into());
        }
        let declaration = json!({
            "files": [
                conf,
                {"path": self.path(WEB, "etc/web/site.toml"), "template": "site.toml", "owner-at-runtime": "managed", "managed": {"format": "toml"}, "filters": true},
                {"path": self.path(WEB, "var/web/index.html"), "template": "index.html", "owner-at-runtime": "seed"},
            ],
            "secrets": [
                {"name": "admin-password"},
                {"name": "session-key", "path": self.path(WEB, "etc/web/session.key")},
            ],
            "provisions": [{"provision": "sql", "provider": "db", "credential": "pair", "name": "db-password"}],
            "items": [{"collection": "shell:sh:normal", "template": "web.sh"}],
        });
        let templates = &[
            (
                "web.conf",
                "listen = ${port:http}\nadmin = ${secret:admin-password}\n\
                 database = ${bound:sql:user}:${secret:db-password}@${bound:sql:host}:${bound:sql:port}\n",
            ),
            ("site.toml", "title = ${config:title|toml}\nworkers = ${config:workers}\n"),
            ("index.html", "<h1>${config:title}</h1>\n"),
            ("web.sh", "export WEB_PORT=${port:http}\n"),
        ];
        DemoModule { name: "web", machine: WEB, declaration, templates }
    }

    /// The collector. A *collection* joins the `items` of all modules on a machine, each below a comment with
    /// its module's name.
    fn shell(&self) -> DemoModule {
        let declaration = json!({
            "files": [
                {"path": self.path(WEB, "etc/profile.d/mesh.sh"), "template": "mesh.sh", "owner-at-runtime": "owned"},
            ],
            "items": [{"collection": "shell:sh:normal", "template": "alias.sh"}],
            "collections": [{"collection": "shell:sh:normal", "comment": "#"}],
        });
        let templates = &[
            ("mesh.sh", "# For every login; ${HOME} is left as it is.\n${shell:sh:normal}"),
            ("alias.sh", "alias ll='ls -l'\n"),
        ];
        DemoModule { name: "shell", machine: WEB, declaration, templates }
    }
}

impl DemoModule {
    /// Writes the module's directory into a module catalog.
    pub(super) fn write(&self, catalog: &Path) -> io::Result<()> {
        let directory = catalog.join(self.name);
        std::fs::create_dir_all(directory.join("templates"))?;
        std::fs::write(directory.join("module.json"), format!("{:#}\n", self.declaration))?;
        for (name, text) in self.templates {
            std::fs::write(directory.join("templates").join(name), text)?;
        }
        Ok(())
    }
}

/// The expected final contents of the collector's file.
pub(super) const COLLECTOR_FILE_CONTENT: &str =
    "# For every login; ${HOME} is left as it is.\n# shell\nalias ll='ls -l'\n# web\nexport WEB_PORT=8080\n";

#[cfg(test)]
mod tests {
    use quartermaster_mesh_render::offline::check;

    use super::*;

    #[test]
    fn the_catalog_is_sound() {
        let dir = tempfile::tempdir().unwrap();
        let catalog = Catalog {
            dir: "/x".into(),
            on_change: json!({"command": ["/x/reload"]}),
            owner: Some("nobody".to_owned()),
        };
        for module in catalog.modules() {
            module.write(dir.path()).unwrap();
            let found = check(&dir.path().join(module.name), None).unwrap().remove(0);
            assert_eq!((found.faults, found.unknown), (vec![], vec![]), "{}", module.name);
        }
    }
}
