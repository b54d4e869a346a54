use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use quartermaster_mesh_proto::plan::OnChange;
use quartermaster_test_support::wait::eventually;

use super::*;

fn restart(unit: &str, start: bool) -> OnChange {
    OnChange::Restart { unit: unit.to_owned(), start }
}

fn reload(unit: &str, start: bool) -> OnChange {
    OnChange::Reload { unit: unit.to_owned(), start }
}

fn command(word: &str) -> OnChange {
    OnChange::Command(vec![word.to_owned()])
}

#[test]
fn a_unit_is_told_once_and_a_restart_makes_its_reload_needless() {
    let pending = [
        command("/c"),
        reload("a.service", false),
        reload("b.service", true),
        restart("a.service", false),
        restart("c.service", false),
        reload("b.service", false),
        command("/c"),
    ];
    assert_eq!(
        merge_and_order_actions(&pending),
        [restart("a.service", false), restart("c.service", false), reload("b.service", true), command("/c"),]
    );
}

fn script(directory: &Path, name: &str, body: &str) -> String {
    let path = directory.join(name);
    fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path.to_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_command_runs_without_shell_and_environment() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().join("out");
    let path = script(
        directory.path(),
        "tell",
        &format!("env | grep -v '^PWD\\|^_\\|^SHLVL' > {0}; echo \"$1\" >> {0}", out.display()),
    );
    assert_eq!(run_allowed(Some(directory.path()), &[path, "a; $b".to_owned()]).await, Ok(()));
    assert_eq!(fs::read_to_string(&out).unwrap(), "a; $b\n");
}

#[tokio::test]
async fn a_command_that_is_just_being_written_is_waited_for() {
    let directory = tempfile::tempdir().unwrap();
    let path = script(directory.path(), "tell", "exit 0");
    let open = || fs::OpenOptions::new().append(true).open(&path).unwrap();
    let writer = open();
    let soon = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        drop(writer);
    };
    let (told, ()) = tokio::join!(run_allowed(Some(directory.path()), std::slice::from_ref(&path)), soon);
    assert_eq!(told, Ok(()));
    // If the file stays open, the error says so.
    let _writer = open();
    let told = run_allowed(Some(directory.path()), std::slice::from_ref(&path)).await;
    assert!(matches!(&told, Err(ActionError::Failed(why)) if why.contains("Text file busy")), "{told:?}");
}

#[tokio::test]
async fn only_commands_of_the_directory_are_run() {
    let directory = tempfile::tempdir().unwrap();
    let path = script(directory.path(), "fails", "exit 3");
    let said = |told: Result<(), ActionError>| match told {
        Err(ActionError::Failed(why)) => why,
        other => panic!("{other:?}"),
    };
    assert!(
        said(run_allowed(Some(directory.path()), std::slice::from_ref(&path)).await)
            .contains("exit status: 3")
    );
    for bad in [
        "/bin/sh",
        "fails",
        &format!("{}/../x", directory.path().display()),
        &format!("{}/a/b", directory.path().display()),
    ] {
        let why = said(run_allowed(Some(directory.path()), &[bad.to_owned()]).await);
        assert!(
            why.contains("directory of allowed") || why.contains("must be an absolute path"),
            "{bad}: {why}"
        );
    }
    assert!(said(run_allowed(None, &[path]).await).contains("is not allowed to run commands"));
    assert!(said(run_allowed(Some(directory.path()), &[]).await).contains("empty"));
}

#[tokio::test]
async fn a_command_that_does_not_end_is_killed_with_what_it_started() {
    let directory = tempfile::tempdir().unwrap();
    let pid_file = directory.path().join("pid");
    let body = format!("sleep 600 &\necho $! > {}\nwait", pid_file.display());
    let path = script(directory.path(), "hangs", &body);
    let limit = Duration::from_mins(1);
    let mut running =
        std::pin::pin!(super::run(tokio::process::Command::new(path), Stdio::null(), CommandKind::OnChange));
    let started = eventually("the script has started its child", || {
        Some(fs::read_to_string(&pid_file).ok()?.strip_suffix('\n')?.to_owned())
    });
    let pid = tokio::select! {
        pid = started => pid,
        _ = &mut running => panic!("the script has ended"),
    };

    tokio::time::pause();
    tokio::time::advance(limit).await;
    tokio::time::resume();

    assert_eq!(
        running.await.unwrap_err().reason,
        "the command was still running after 60 s, so the engine killed it and its child processes"
    );
    ended(&pid).await;
}

async fn ended(pid: &str) {
    eventually("the child is gone", || {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.is_empty() || stat.contains(") Z ")
    })
    .await;
}

#[tokio::test]
async fn killed_background_process_fails_only_on_change() {
    const KILLED: &str =
        "the command left `sleep` running in the background, which the engine killed. Run a service";

    let directory = tempfile::tempdir().unwrap();
    let runner = SystemRunner::new(Some(directory.path().to_owned()), false);
    let leaving = |name: &str, code: u8| {
        vec![script(directory.path(), name, &format!("nohup sleep 600 &\necho $! > $0.pid\nexit {code}"))]
    };
    let (reload, check, failing) = (leaving("reload", 0), leaving("check", 0), leaving("failing", 3));

    let (reloaded, checked, failed) = tokio::join!(
        runner.run(OnChange::Command(reload)),
        runner.check(&[], &check),
        runner.run(OnChange::Command(failing)),
    );

    assert!(matches!(&reloaded, Err(ActionError::Failed(why)) if why.starts_with(KILLED)), "{reloaded:?}");
    assert_eq!(checked.check_error, None);
    let both = format!("the command ended with exit status: 3, and {KILLED}");
    assert!(failed.unwrap_err().to_string().starts_with(&both));
    for name in ["reload", "check", "failing"] {
        ended(fs::read_to_string(directory.path().join(format!("{name}.pid"))).unwrap().trim()).await;
    }
}

#[tokio::test]
async fn process_may_end_or_detach_just_after_its_command() {
    let directory = tempfile::tempdir().unwrap();
    for (name, body) in [
        ("ends", "(sleep 0.1; touch $0.done) &"),
        (
            "detaches",
            "setsid sh -c \"until [ -e $0.go ] || [ ! -e $0 ]; do sleep 0.1; done; touch $0.done\" &",
        ),
    ] {
        let path = script(directory.path(), name, body);
        assert_eq!(run_allowed(Some(directory.path()), std::slice::from_ref(&path)).await, Ok(()), "{name}");

        fs::write(format!("{path}.go"), "").unwrap();
        eventually(name, || Path::new(&format!("{path}.done")).exists()).await;
    }
}

#[test]
fn system_tools_are_started_by_their_path() {
    assert!(Path::new(system_command("sh").as_std().get_program()).is_absolute());
}
