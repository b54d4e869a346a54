//! Pastes the manual's blocks that delete or restart something, and lets their commands fail one by one.
//!
//! Each block runs as printed, in a namespace with an empty /etc and /var, where all programs are stand-ins.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use quartermaster_test_support::{repository, require};
use regex::Regex;

static HARMFUL: LazyLock<Regex> = LazyLock::new(|| {
    let system = r"\b(rm|mv) |-delete\b|systemctl (restart|stop|disable)|rollout restart|replace -f|helm upgrade|install\.sh$";
    let ours = r"quartermaster (reprovision|remove|forget|drain|rotate (continue|signer|ca|token|rollback))";
    let mesh = r"quartermaster-mesh .*(remove|delete|unassign|--prune)";
    Regex::new(&format!("{system}|{ours}|{mesh}")).unwrap()
});
const FAILED: &str = "FAILED";
/// Logs each command, and fails the one in `$FAILING`. One that writes to a pipe runs beside the next one, so it
/// is left alone.
const STAND_INS: &str = r#"
command_not_found_handle() {
  [[ -p /dev/stdout ]] && return
  echo "$*" >>"$LOG"
  [[ $* != "$FAILING" ]] || { echo FAILED >>"$LOG"; return 1; }
}
"#;

fn is_dry_run(command: &str) -> bool {
    command.split_whitespace().any(|word| word == "--dry-run")
}

fn is_harmful(command: &str) -> bool {
    HARMFUL.is_match(command) && !is_dry_run(command)
}

/// The shell blocks of a page.
fn blocks(page: &str) -> Vec<String> {
    let text = fs::read_to_string(repository().join(page)).unwrap();
    let blocks = text.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    let is_shell = |language: &str| language.is_empty() || language.starts_with("sh");
    blocks.filter(|(language, _)| is_shell(language)).map(|(_, block)| block.to_owned()).collect()
}

fn namespace() -> Command {
    let mut unshare = Command::new("unshare");
    unshare.args(["--user", "--map-root-user", "--mount", "--net"]);
    unshare
}

/// Runs a script in `folder`, and returns the commands that reached a stand-in.
fn paste(folder: &Path, script: &str, failing: &str) -> Vec<String> {
    let log = folder.join("log");
    fs::write(&log, "").unwrap();
    let hide = "mount -t tmpfs none /var && mount -t tmpfs none /etc || exit\nPATH=$PWD/bin";

    let mut shell = namespace();
    shell.args(["timeout", "20", "bash", "-c", &format!("{hide}\n{STAND_INS}\n{script}")]);
    shell.current_dir(folder).env("LOG", &log).env("FAILING", failing);
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap();

    fs::read_to_string(log).unwrap().lines().map(str::to_owned).collect()
}

#[test]
fn nothing_is_deleted_or_restarted_after_a_failure() {
    require::success("unshare", namespace().arg("true"));
    let pages = require::success("git", Command::new("git").args(["ls-files", "*.md", ":!tests"]));

    let mut tried = 0;
    let mut faults = Vec::new();
    for (page, block) in
        pages.lines().flat_map(|page| blocks(page).into_iter().map(move |block| (page, block)))
    {
        if !block.lines().any(is_harmful) {
            continue;
        }
        if block.lines().any(is_dry_run) {
            faults.push(format!("{page}: a dry run shares its block with the real thing:\n{block}"));
        }

        let folder = tempfile::tempdir().unwrap();
        for failing in paste(folder.path(), &block, "") {
            let commands = paste(folder.path(), &block, &failing);
            let mut later = commands.iter().skip_while(|command| *command != FAILED);
            faults.extend(
                later.find(|it| is_harmful(it)).map(|it| format!("{page}: `{it}` follows `{failing}`")),
            );
            tried += 1;
        }
    }

    assert!(tried > 60 && faults.is_empty(), "{tried}:\n{}", faults.join("\n"));
}

#[test]
fn steps_of_init_end_at_a_failure() {
    require::success("unshare", namespace().arg("true"));
    let folder = tempfile::tempdir().unwrap();
    let mut init = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    init.args(["init", "--dir", "site", "--broker", "localhost", "--names", "*.example.net"]);
    let report = String::from_utf8(init.current_dir(&folder).output().unwrap().stdout).unwrap();
    let steps = format!("{}\nwait", report.split_once("\nNext:\n").unwrap().1);

    let commands = paste(folder.path(), &steps, "");
    assert!(commands.iter().any(|command| command == "quartermaster run"), "{commands:?}");
    assert!(commands.iter().any(|command| is_harmful(command)), "{commands:?}");

    // The first step changes into the folder.
    fs::remove_dir_all(folder.path().join("site")).unwrap();
    assert_eq!(paste(folder.path(), &steps, ""), [""; 0], "{steps}");
}

#[test]
fn restore_keeps_the_state_unless_the_archive_is_whole() {
    require::success("unshare", namespace().arg("true"));
    let restore = blocks("docs/backup.md").into_iter().find(|block| block.contains("tar -xzf")).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let prepare =
        "mkdir bin && for name in tar gzip find mkdir touch head; do ln -s $(command -v $name) bin; done
        echo old > journal.redb && head -c 99999 /dev/urandom > rest && tar -czf whole ./journal.redb ./rest";
    assert!(Command::new("sh").args(["-ec", prepare]).current_dir(&folder).status().unwrap().success());

    let restarted = ["systemctl stop quartermaster", "systemctl start quartermaster", "journal old"];
    for (archive, expected) in [
        ("", &["journal present"][..]),
        ("head -c 50000 whole > state.tar.gz", &["journal present"]),
        ("head -c 1M whole > state.tar.gz", &restarted),
    ] {
        let script = format!(
            "mkdir -p /var/lib/quartermaster; echo present > /var/lib/quartermaster/journal.redb; {archive}
            {restore}journal $(</var/lib/quartermaster/journal.redb)"
        );

        assert_eq!(paste(folder.path(), &script, ""), expected, "{archive}");
    }
}
