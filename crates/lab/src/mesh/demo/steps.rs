//! The steps of the demo. It ends at the first step that fails.
//!
//! The demo assigns three modules to two machines, which write a module's files once they have all its
//! values. The web app is a consumer of the database: both get the same generated password (`pair`), and the
//! web app also waits for the database's answer with user and address (`bound`).
#![expect(clippy::disallowed_types, reason = "compares the times of files")]

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quartermaster_mesh_proto::report::Action;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::catalog::{COLLECTOR_FILE_CONTENT, Catalog, DB, DemoModule, WEB};
use super::reports::ReportLog;
use super::system::WebAppUnit;
use super::{DemoCheck, DemoFile, DemoResults};
use crate::mesh::cli::MeshCli;
use crate::mesh::fleet::{APP, write_app};
use quartermaster_emulator::stage::LabError;

/// For steps that don't wait for the client's drift check, which runs once a minute.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);
const DRIFT_CHECK_TIMEOUT: Duration = Duration::from_secs(90);
const MANUAL_EDIT: &str = "# edited by hand\n";

pub(super) struct Demo {
    pub(super) cli: MeshCli,
    pub(super) catalog: Catalog,
    pub(super) reports: ReportLog,
    /// The web app, if a service manager is available.
    pub(super) unit: Option<WebAppUnit>,
    pub(super) results: DemoResults,
}

/// Secrets that only their own files may contain.
struct DemoSecrets {
    admin: Zeroizing<String>,
    session: Zeroizing<String>,
    pair: Zeroizing<String>,
}

fn random_secret() -> Zeroizing<String> {
    Zeroizing::new(hex::encode(rand::random::<[u8; 24]>()))
}

impl Demo {
    /// Runs the steps up to the first one that fails.
    pub(super) async fn run(&mut self) -> Result<(), LabError> {
        let modules = self.catalog.modules();
        self.check_catalog(&modules).await?;
        self.assign(&modules).await?;
        if !self.check_web_app_waits().await {
            return Ok(());
        }
        let Some(pair) = self.wait_for_consumer().await else { return Ok(()) };
        let mut secrets = DemoSecrets { admin: random_secret(), session: random_secret(), pair };
        self.set_missing_values(&secrets).await?;
        let is_applied = self
            .reports
            .collect_until(STEP_TIMEOUT, |reports| {
                modules.iter().all(|module| reports.is_applied(module.name))
            })
            .await;
        self.record_check("every module is applied", is_applied, "");
        if !is_applied || !self.check_file_contents(&secrets).await {
            return Ok(());
        }
        let from = self.reports.count();
        let invocation = self.unit.as_ref().and_then(WebAppUnit::invocation);
        // The edit is only noticed by the check once a minute, so other steps run before `check_edit_reverted` waits.
        self.edit_by_hand();
        let old = self.rotate(&mut secrets).await?;
        if old.is_none() {
            return Ok(());
        }
        self.stop_bad_secret().await?;
        self.check_edit_reverted(from).await;
        self.check_restarted_once(from, invocation.as_deref()).await;
        self.compare_files(&modules).await?;
        self.search_secrets(&secrets, old.as_ref());
        self.results.is_complete = true;
        Ok(())
    }

    fn record_check(&mut self, what: &'static str, seen: bool, note: &str) {
        let (mark, gap) = (if seen { "seen" } else { "NOT SEEN" }, if note.is_empty() { "" } else { ": " });
        self.cli.log.say(&format!("{mark}: {what}{gap}{note}"));
        self.results.checks.push(DemoCheck { what, seen, note: note.to_owned() });
    }

    async fn check_catalog(&mut self, modules: &[DemoModule]) -> Result<(), LabError> {
        let directory = self.cli.dir.join("catalogue");
        for module in modules {
            module.write(&directory).map_err(LabError::setup("the module catalog"))?;
        }
        let output = self.cli.output(&["check", "catalogue"]).await?;
        self.record_check("the catalogue is valid", true, output.lines().last().unwrap_or_default());
        Ok(())
    }

    async fn assign(&self, modules: &[DemoModule]) -> Result<(), LabError> {
        for module in modules {
            let directory = format!("catalogue/{}", module.name);
            let (file, templates) = (format!("{directory}/module.json"), format!("{directory}/templates"));
            let port = if module.name == "db" { "port.sql=5432" } else { "port.http=8080" };
            let mut words = vec!["assign", module.machine, module.name, "--set", port];
            words.extend(["--module", &file, "--templates", &templates]);
            self.cli.output(&words).await?;
        }
        Ok(())
    }

    /// Checks that the web app waits, reports everything that is missing, and writes no files.
    async fn check_web_app_waits(&mut self) -> bool {
        let expected_missing = [
            ("config", "title"),
            ("config", "workers"),
            ("secret", "admin-password"),
            ("secret", "session-key"),
        ];
        let all_named = self
            .reports
            .collect_until(STEP_TIMEOUT, |reports| {
                let named = reports.missing_values("web");
                expected_missing.iter().all(|missing| named.contains(missing))
                    && named.iter().any(|(kind, _)| *kind == "bound")
            })
            .await;
        let is_unwritten = !self.catalog.file(WEB, "etc/web/web.conf").exists();
        self.record_check(
            "the web app waits and lists everything that is missing",
            all_named && is_unwritten,
            "",
        );
        all_named && is_unwritten
    }

    /// Waits until the database's file lists its consumer. Returns the consumer's credential.
    async fn wait_for_consumer(&mut self) -> Option<Zeroizing<String>> {
        let path = self.catalog.file(DB, "etc/db/consumers.json");
        let mut pair = None;
        self.reports
            .collect_until(STEP_TIMEOUT, |reports| {
                pair = reports.is_applied("db").then(|| consumer_credential(&path)).flatten();
                pair.is_some()
            })
            .await;
        self.record_check("the database has its consumer on the other machine", pair.is_some(), "");
        pair
    }

    /// Sets the missing values. The last is the binding, which a program beside a real database would set.
    ///
    /// Without `--now`, a secret would only be stored at the end of its rollout, and couldn't be rotated before.
    async fn set_missing_values(&self, secrets: &DemoSecrets) -> Result<(), LabError> {
        self.cli.output(&["config", "set", WEB, "web", "title", "Our \"forge\"", "--now"]).await?;
        self.cli.output(&["config", "set", WEB, "web", "workers", "4", "--now"]).await?;
        self.cli.run(&["vault", "set", "own/web/admin-password", "--now"], Some(&secrets.admin)).await?;
        self.cli.run(&["vault", "set", "own/web/session-key", "--now"], Some(&secrets.session)).await?;
        let entry =
            json!({"state": "bound", "user": "web_web1", "values": {"host": "db1.example", "port": 5432}});
        self.cli.output(&["bind", WEB, "web", "sql", &entry.to_string()]).await?;
        Ok(())
    }

    /// Checks that each file has exactly the contents expected from its template and values.
    async fn check_file_contents(&mut self, secrets: &DemoSecrets) -> bool {
        let conf = Zeroizing::new(format!(
            "listen = 8080\nadmin = {}\ndatabase = web_web1:{}@db1.example:5432\n",
            *secrets.admin, *secrets.pair
        ));
        let expected: [(&str, &str, &str); 6] = [
            (DB, "etc/db/db.conf", "data = /var/lib/db\nlisten = 5432\n"),
            (WEB, "etc/web/web.conf", &conf),
            (WEB, "etc/web/session.key", &secrets.session),
            (WEB, "etc/web/site.toml", "title = \"Our \\\"forge\\\"\"\nworkers = 4\n"),
            (WEB, "var/web/index.html", "<h1>Our \"forge\"</h1>\n"),
            (WEB, "etc/profile.d/mesh.sh", COLLECTOR_FILE_CONTENT),
        ];
        let mut wrong = None;
        let all_match = self
            .reports
            .collect_until(STEP_TIMEOUT, |_| {
                let other = expected.iter().find(|(machine, path, text)| {
                    std::fs::read(self.catalog.file(machine, path)).ok().as_deref() != Some(text.as_bytes())
                });
                wrong = other.map(|(_, path, _)| *path);
                wrong.is_none()
            })
            .await;
        self.record_check("every file has the expected content", all_match, wrong.unwrap_or("byte for byte"));
        all_match
    }

    fn edit_by_hand(&self) {
        let path = self.catalog.file(WEB, "etc/profile.d/mesh.sh");
        self.cli.log.say(&format!("$ echo '{}' > {}", MANUAL_EDIT.trim(), path.display()));
        // If this fails, the step that expects the revert fails.
        let _ = std::fs::write(path, MANUAL_EDIT);
    }

    /// Rotates the web app's password. Returns the old one when the new one is in its file.
    async fn rotate(&mut self, secrets: &mut DemoSecrets) -> Result<Option<Zeroizing<String>>, LabError> {
        let before = self.unrelated_file_stamps();
        self.cli.run(&["vault", "rotate", "own/web/admin-password"], None).await?;
        let path = self.catalog.file(WEB, "etc/web/web.conf");
        let mut new = None;
        let has_new_password = self
            .reports
            .collect_until(STEP_TIMEOUT, |_| {
                new = admin_password(&path).filter(|found| **found != *secrets.admin);
                new.is_some()
            })
            .await;
        let are_others_untouched = before == self.unrelated_file_stamps();
        self.record_check(
            "a rotated secret reached its file",
            has_new_password && are_others_untouched,
            if are_others_untouched { "no other file was touched" } else { "another file was touched" },
        );
        Ok(new.map(|new| std::mem::replace(&mut secrets.admin, new)))
    }

    /// Inode and modification time of the files that this rotation doesn't affect.
    fn unrelated_file_stamps(&self) -> Vec<Option<(u64, i64, i64)>> {
        let files = [
            (WEB, "etc/web/session.key"),
            (WEB, "etc/web/site.toml"),
            (WEB, "var/web/index.html"),
            (DB, "etc/db/db.conf"),
            (DB, "etc/db/consumers.json"),
        ];
        let stamp = |path: PathBuf| {
            let about = std::fs::metadata(path).ok()?;
            Some((about.ino(), about.mtime(), about.mtime_nsec()))
        };
        files.into_iter().map(|(machine, path)| stamp(self.catalog.file(machine, path))).collect()
    }

    /// Gives a group of ten more machines a password with which their app fails. The change goes to two
    /// machines at a time, so it must be rolled back before it reaches more.
    async fn stop_bad_secret(&mut self) -> Result<(), LabError> {
        let policy = json!({"max_parallel": 2, "min_healthy_time": "2s"});
        write_app(&self.cli.dir, "${secret:password}", policy).map_err(LabError::setup("a module"))?;
        for line in
            ["group add apps app[01-10]", "vault set own/app/password < good", &format!("assign @apps {APP}")]
        {
            self.cli.run_line(line).await?;
        }
        let machines = self.cli.machines("app[01-10]").await?;
        let have_joined =
            self.reports.collect_until(DRIFT_CHECK_TIMEOUT, |_| machines.count("good") == 10).await;
        self.record_check("ten more machines joined and got their group's module", have_joined, "");
        let began = SystemTime::now();
        self.cli.run_line("vault set own/app/password < bad").await?;
        // The command fails if the change is rolled back, which is what should happen here.
        let Err(LabError::Ended { log, .. }) = self.cli.run_line("rollout status app --watch").await else {
            self.record_check("a bad secret was rolled back", false, "");
            return Ok(());
        };
        for line in log {
            self.cli.log.say(&line);
        }
        let reached = machines.written_after(began).len();
        let is_stopped = (1..=2).contains(&reached) && machines.count("good") == 10;
        self.record_check(
            "a bad secret was rolled back",
            is_stopped,
            &format!("the secret reached {reached} of 10 machines"),
        );
        Ok(())
    }

    /// Waits until the client has reverted the edit. Only the reports from the index `from` on count.
    async fn check_edit_reverted(&mut self, from: usize) {
        self.cli.log.say("waiting for the next check for configuration drift, which runs every minute");
        let path = self.catalog.file(WEB, "etc/profile.d/mesh.sh");
        let name = path.to_string_lossy().into_owned();
        let is_reverted = self
            .reports
            .collect_until(DRIFT_CHECK_TIMEOUT, |reports| {
                reports.was_done(&name, Action::Restored, from)
                    && std::fs::read_to_string(&path).is_ok_and(|text| text == COLLECTOR_FILE_CONTENT)
            })
            .await;
        self.record_check("a manual edit was reverted", is_reverted, "");
    }

    /// Checks that the web app was notified once: the command writes a line, systemd restarts the unit.
    /// `before` is the unit's invocation ID before the rotation, which changes with each start.
    async fn check_restarted_once(&mut self, from: usize, before: Option<&str>) {
        self.reports.collect_until(STEP_TIMEOUT, |reports| reports.programs_notified("web", from) > 0).await;
        let (note, is_once) = if let Some(unit) = &self.unit {
            let now = unit.invocation();
            let is_restarted = now.is_some() && now.as_deref() != before;
            let is_reported_once = self.reports.programs_notified("web", from) == 1;
            (format!("{} was restarted", unit.name), is_restarted && is_reported_once)
        } else {
            let notifications =
                std::fs::read_to_string(self.cli.dir.join(WEB).join("told")).unwrap_or_default();
            // Once for the first writing, once for the rotation. The lines are counted, and not the reports,
            // because a later report can replace the one with the notification before it is seen.
            (
                format!("notified {} times, including the first write", notifications.lines().count()),
                notifications.lines().count() == 2,
            )
        };
        self.record_check("the web app was restarted once", is_once, &note);
    }

    /// Records each file with its last action, its digest, and whether the file on disk has this digest.
    async fn compare_files(&mut self, modules: &[DemoModule]) -> Result<(), LabError> {
        for module in modules {
            let state = self.cli.dir.join(module.machine).join("client");
            let root = self.catalog.file(module.machine, "").to_string_lossy().into_owned();
            for (path, (action, digest)) in self.reports.files(module.name) {
                // Only files without secrets have a plain SHA-256 digest.
                let on_disk =
                    self.cli.digest(Path::new(&path), &state, digest.starts_with("sha256:")).await?;
                self.results.files.push(DemoFile {
                    machine: module.machine,
                    module: module.name,
                    path: path.strip_prefix(&root).unwrap_or(&path).to_owned(),
                    action: action.name(),
                    agrees: on_disk == digest,
                    digest,
                });
            }
        }
        Ok(())
    }

    /// Searches for every secret in everything the programs wrote.
    fn search_secrets(&mut self, secrets: &DemoSecrets, old: Option<&Zeroizing<String>>) {
        let file = |machine, path| self.catalog.file(machine, path);
        let conf = file(WEB, "etc/web/web.conf");
        let mut wanted = vec![
            (secrets.admin.as_bytes(), vec![conf.clone()]),
            (secrets.session.as_bytes(), vec![file(WEB, "etc/web/session.key")]),
            (secrets.pair.as_bytes(), vec![conf, file(DB, "etc/db/consumers.json")]),
        ];
        wanted.extend(old.map(|old| (old.as_bytes(), Vec::new())));
        let (is_safe, note) = match find_leak(&self.cli.dir, &wanted) {
            Ok((files, None)) => (true, format!("searched {files} files for {} secrets", wanted.len())),
            Ok((_, Some(path))) => (false, path.display().to_string()),
            Err(error) => (false, error.to_string()),
        };
        self.record_check("secrets are only in their files", is_safe, &note);
    }
}

/// Searches all files below a directory: buckets, streams, logs, state, audit logs and the machines' files.
/// `wanted` are secrets with the files that may contain them. Returns the number of files, and the first one
/// that contains a secret but shouldn't. The demo's copy of the program `quartermaster-mesh` is skipped.
fn find_leak(directory: &Path, wanted: &[(&[u8], Vec<PathBuf>)]) -> io::Result<(usize, Option<PathBuf>)> {
    let (mut files, mut leak) = (0, None);
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory)? {
            let entry = entry?;
            let (kind, path) = (entry.file_type()?, entry.path());
            if kind.is_dir() {
                directories.push(path);
            } else if kind.is_file() && entry.file_name() != "quartermaster-mesh" {
                // Skip files that were deleted meanwhile.
                let Ok(content) = std::fs::read(&path) else { continue };
                files += 1;
                let content = String::from_utf8_lossy(&content);
                let holds = |value: &[u8]| content.contains(&*String::from_utf8_lossy(value));
                if wanted.iter().any(|(value, places)| !places.contains(&path) && holds(value)) {
                    leak.get_or_insert(path);
                }
            }
        }
    }
    Ok((files, leak))
}

/// The credential of the only consumer.
fn consumer_credential(path: &Path) -> Option<Zeroizing<String>> {
    let text = std::fs::read(path).map(Zeroizing::new).ok()?;
    let list: Vec<Value> = serde_json::from_slice(&text).ok()?;
    let [one] = list.as_slice() else { return None };
    let is_web_app = one.get("consumer")? == WEB && one.get("module")? == "web";
    let value = one.get("value")?.as_str().filter(|value| is_web_app && !value.is_empty())?;
    Some(Zeroizing::new(value.to_owned()))
}

fn admin_password(path: &Path) -> Option<Zeroizing<String>> {
    let text = std::fs::read_to_string(path).map(Zeroizing::new).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("admin = "))?;
    Some(Zeroizing::new(line.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_in_another_file_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let (own, other) = (dir.path().join("own"), dir.path().join("sub/log"));
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        std::fs::write(&own, "password = s3cr3t").unwrap();
        std::fs::write(&other, "nothing").unwrap();
        let look = || find_leak(dir.path(), &[(b"s3cr3t", vec![own.clone()])]).unwrap();
        assert_eq!(look(), (2, None));
        std::fs::write(&other, "it said s3cr3t!").unwrap();
        assert_eq!(look().1, Some(other));
    }
}
