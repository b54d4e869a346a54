//! Tests that a backup that fails or is interrupted leaves the previous file, and nothing else.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quartermaster_actors::journal::{HistoryLimits, JournalHandle};
use quartermaster_test_support::wait::eventually_blocking;
use tempfile::TempDir;

use super::{backup, names_in, try_backup, unpack};
use crate::control::site::{BINARY, Ran, operation};
use crate::support::eventually;
use crate::support::site::{PATIENCE, Site};

const PREVIOUS: &str = "the previous backup";

/// A directory that only has the previous backup.
struct Backups {
    directory: TempDir,
    file: PathBuf,
}

impl Backups {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("state.tar.gz");
        fs::write(&file, PREVIOUS).unwrap();
        Self { directory, file }
    }

    fn assert_unchanged(&self) {
        assert_eq!(names_in(self.directory.path()), ["state.tar.gz".to_owned()].into());
        assert_eq!(fs::read(&self.file).unwrap(), PREVIOUS.as_bytes());
    }

    fn assert_failed(&self, ran: &Ran, words: &str) {
        assert!(ran.code == Some(1) && ran.out.is_empty() && ran.err.contains(words), "{words}: {ran:?}");
        self.assert_unchanged();
    }
}

fn stopped_instance() -> TempDir {
    let state = tempfile::tempdir().unwrap();
    JournalHandle::open(state.path(), HistoryLimits::STANDARD, 0).unwrap();
    state
}

#[tokio::test]
async fn unusable_state_is_refused() {
    let backups = Backups::new();
    for (name, content, words) in [
        ("journal.redb", None, "journal.redb does not exist"),
        ("journal.redb", Some(""), "is not usable"),
        ("journal.redb", Some("redb, but no more"), "is not usable"),
        ("journal.key", None, "journal.key does not exist"),
        ("journal.key", Some("short"), "not a valid key"),
    ] {
        let state = stopped_instance();
        let path = state.path().join(name);
        content.map_or_else(|| fs::remove_file(&path), |content| fs::write(&path, content)).unwrap();

        backups.assert_failed(&try_backup(state.path(), &backups.file).await, words);
    }

    let missing = backups.directory.path().join("missing");
    backups.assert_failed(&try_backup(&missing, &backups.file).await, "on the instance's machine");

    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(&config, "workers: 2\n").unwrap();
    let arguments = ["backup", "--config", config.path().to_str().unwrap(), backups.file.to_str().unwrap()];
    backups.assert_failed(&operation(&arguments).await, "does not set `state_dir`");
}

#[tokio::test]
async fn only_a_regular_file_outside_of_the_state_is_replaced() {
    let (backups, state, other) = (Backups::new(), stopped_instance(), tempfile::tempdir().unwrap());
    let journal = fs::read(state.path().join("journal.redb")).unwrap();
    symlink(&backups.file, other.path().join("link")).unwrap();
    symlink(state.path(), other.path().join("state")).unwrap();

    for (file, words) in [
        (other.path().to_owned(), "name a regular file"),
        (other.path().join("link"), "name a regular file"),
        (other.path().join("state/journal.redb"), "inside the state directory"),
        (other.path().join("missing/state.tar.gz"), "could not use the directory"),
    ] {
        backups.assert_failed(&try_backup(state.path(), &file).await, words);
    }
    assert_eq!(fs::read(state.path().join("journal.redb")).unwrap(), journal);
}

#[test]
fn interruption_leaves_nothing_behind() {
    let (backups, state) = (Backups::new(), stopped_instance());
    // This stands for an instance that has not finished its copy.
    let instance = UnixListener::bind(state.path().join("backup.sock")).unwrap();
    instance.set_nonblocking(true).unwrap();
    let begin = || {
        let mut command = Command::new(BINARY);
        command.args(["backup", "--state-dir"]).arg(state.path()).arg(&backups.file);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        (child, eventually_blocking("the command connects", || instance.accept().ok()))
    };

    let (mut command, _connection) = begin();
    command.kill().unwrap();
    command.wait().unwrap();
    backups.assert_unchanged();

    let (command, connection) = begin();
    drop(connection);
    backups.assert_failed(&Ran::from(command.wait_with_output().unwrap()), "may have stopped");
}

/// A limit on the size of files simulates a full disk.
#[tokio::test]
async fn full_disk_keeps_the_previous_backup() {
    let (site, backups) = (Site::new(), Backups::new());
    // The path of the socket is longer than a socket's address.
    let state = site.path(&"long".repeat(30));
    site.yaml(&format!("state_dir: {}", state.display()));
    let (config, choria) = (site.files.config.display(), site.files.choria_config.display());
    let mut process = site
        .run_shell(&format!("trap '' XFSZ; exec '{BINARY}' run --config {config} --choria-config {choria}"));
    process.ready().await;
    let fleet = site.servers("web", 1, |_| ()).await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();

    // The command can't write the archive.
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"trap '' XFSZ; ulimit -f 1; exec "$@""#, "sh", BINARY, "backup", "--state-dir"]);
    let ran = Ran::from(limited.arg(&state).arg(&backups.file).output().unwrap());
    backups.assert_failed(&ran, "File too large");

    // The instance can't write the copy.
    process.limit_files(Some(1));
    backups.assert_failed(&try_backup(&state, &backups.file).await, "could not copy the journal");
    process.limit_files(None);
    eventually("the journal is saved", || process.metric("quartermaster_journal_durable") == 1).await;

    let key = fs::read(state.join("journal.key")).unwrap();
    fs::write(state.join("journal.key"), [7; 32]).unwrap();
    backups.assert_failed(&try_backup(&state, &backups.file).await, "not the key that this instance uses");
    fs::write(state.join("journal.key"), key).unwrap();

    backup(&state, &backups.file).await;
    assert_has_web1(&backups.file, &site.path("unpacked"));

    let piped = Command::new(BINARY).args(["backup", "-", "--state-dir"]).arg(&state).output().unwrap();
    assert!(piped.status.success(), "{piped:?}");
    fs::write(&backups.file, piped.stdout).unwrap();
    assert_has_web1(&backups.file, &site.path("unpacked"));
}

fn assert_has_web1(archive: &Path, directory: &Path) {
    unpack(archive, directory);
    let now_ms = crate::support::proxy::now_ms();
    let (journal, _) = JournalHandle::open(directory, HistoryLimits::STANDARD, now_ms).unwrap();
    assert_ne!(journal.history(&"web1.example.net".parse().unwrap()), []);
}
