//! Every way of removing a file, absent files and directories, with the operator's commands.

use super::*;

impl OneMachineMesh {
    /// `web` replaces `main`, and creates `a` with a secret.
    fn write_web(&self) {
        self.module("web", &[("a", "${secret:pw}"), ("main", "ours")], json!({"secrets": [{"name": "pw"}]}));
        self.0.write("site/mesh.yaml", "groups: {web: [spare, web1]}\nassignments: {'@web': [web]}\n");
    }
}

#[tokio::test]
async fn replaced_file_waits_for_a_choice_slow() {
    let site = OneMachineMesh::new().await;
    site.0.ok("vault set own/web/pw < one").await;

    for (mesh, removal) in [
        ("", "unassign @web web"),
        ("", "group remove web web1"),
        ("{}", "apply site --prune"),
        ("groups: {web: [spare]}\nassignments: {'@web': [web]}", "apply site"),
        ("", "apply site"),
        ("", "assign @web web --module site/modules/web/module.json --templates site/modules/web/templates"),
    ] {
        for (choice, files) in [("--keep-files", "one ours"), ("--restore", "packaged")] {
            site.write_web();
            site.0.ok("apply site --prune --now --wait --allow-offline").await;
            site.module("web", &[], json!({}));
            if !mesh.is_empty() {
                site.0.write("site/mesh.yaml", mesh);
            }

            eprintln!("{removal} {choice}");
            site.0.ok(&format!("{removal} --now")).await;
            site.report_with("--keep-files: /etc/main (existed before), /etc/a (contains own/web/pw)").await;
            assert_eq!(site.files(), "one ours");

            site.0.ok(&format!("{removal} {choice}")).await;
            Fleet::until(false, async || site.0.ok("report --json").await.contains("failed")).await;
            site.has_files(files).await;
            site.0.sh("cd web1/root/etc; rm -f a; echo packaged > main");
        }
    }
}

#[tokio::test]
async fn created_files_are_deleted_and_the_action_runs() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one")], staged());
    site.assign("web");
    site.0.ok(APPLY).await;

    site.0.ok("unassign web1 web --wait").await;
    site.reloaded(&["one packaged", "packaged"]).await;
}

#[tokio::test]
async fn rollout_that_lacked_a_choice_is_repeated_with_one() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("main", "ours")], staged());
    site.assign("web");
    site.0.ok(APPLY).await;

    site.module("web", &[("a", "two")], staged());
    site.0.fails(APPLY, "/etc/main (existed before)").await;
    site.0.fails(APPLY, "--retry").await;
    assert!(site.0.ok("diff site --keep-files").await.contains("stop managing /etc/main on web1"));

    site.0.ok("apply site --restore --wait").await;
    site.reloaded(&["one ours", "two packaged"]).await;
    assert_eq!(site.0.ok("apply site --restore").await, "no changes");
}

#[tokio::test]
async fn rollback_does_not_revive_a_file_that_was_dropped_earlier() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("main", "ours")], staged());
    site.assign("web");
    site.0.ok(APPLY).await;
    site.module("web", &[("a", "one")], staged());
    site.0.ok("apply site --now").await;
    site.report_with("existed before").await;

    site.module("web", &[("a", "two")], json!({"rollout": {"min_healthy_time": "1h"}}));
    site.0.ok("apply site").await;
    site.0.run("rollout undo web").await;
    site.0.run("rollout status web --watch").await;
    assert_eq!(site.files(), "one ours");

    site.module("web", &[("a", "one")], staged());
    site.0.ok("apply site --keep-files --wait").await;
    assert_eq!(site.files(), "one ours");
}

#[tokio::test]
async fn choice_arrives_after_a_rolled_back_rollout() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("main", "ours")], staged());
    site.assign("web");
    site.0.ok(APPLY).await;
    site.module("web", &[("a", "bad"), ("main", "ours")], staged());
    site.0.fails(APPLY, "rolled-back").await;

    site.module("web", &[("a", "one")], staged());
    site.0.ok("apply site --now").await;
    site.report_with("existed before").await;
    site.0.ok("apply site --restore --wait").await;
    assert_eq!(site.files(), "one packaged");
}

#[tokio::test]
async fn keep_files_holds_for_a_machine_that_missed_it() {
    let mut site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("b", "kept"), ("c", "dropped")], json!({}));
    site.assign("web");
    site.0.ok("apply site --now --wait").await;

    site.0.kill("web1");
    site.module("web", &[("a", "one"), ("c", "dropped")], json!({}));
    site.0.ok("apply site --now --keep-files").await;
    site.module("web", &[("a", "two")], json!({}));
    site.0.ok("apply site --now").await;

    site.start();
    site.has_files("two kept packaged").await;
}

#[tokio::test]
async fn restore_holds_for_a_machine_that_missed_it() {
    let mut site = OneMachineMesh::new().await;
    site.0.ok("vault set own/web/pw < one").await;
    let secrets = json!({"secrets": [{"name": "pw"}]});

    // The plan of a module with secrets lists the machine's groups, so each of these replaces it.
    for (later, template, files) in [
        ("group add other web1 --now", "${secret:pw}", "one packaged"),
        ("apply site --now", "two", "two packaged"),
    ] {
        site.write_web();
        site.0.ok("apply site --prune --now --wait --allow-offline").await;

        site.0.kill("web1");
        site.module("web", &[("a", "${secret:pw}")], secrets.clone());
        site.0.ok("apply site --now --restore").await;
        site.module("web", &[("a", template)], secrets.clone());
        site.0.ok(later).await;

        site.start();
        site.has_files(files).await;
    }
}

#[tokio::test]
async fn rollback_does_not_revive_a_file_that_was_declared_absent() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one")], staged());
    site.add_entry(json!({"path": "/etc/main", "owner-at-runtime": "absent"}));
    site.assign("web");
    site.0.ok(APPLY).await;
    site.module("web", &[("a", "one")], staged());
    site.0.ok(APPLY).await;
    assert_eq!(site.files(), "one");

    site.command("healthy", "! test -e main || { echo main is back >&2; exit 1; }");
    site.module("web", &[("a", "one"), ("main", "ours")], staged());
    site.0.fails(APPLY, "main is back").await;
    site.has_files("one").await;
}

#[tokio::test]
async fn deletion_is_validated_and_rolled_back() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one")], staged());
    site.assign("web");
    site.0.ok(APPLY).await;

    site.add_entry(json!({"path": "/etc/main", "owner-at-runtime": "absent"}));
    assert!(site.0.ok("diff site").await.contains("delete, if it exists, /etc/main on web1"));
    site.command("valid", "! grep -q 'main\t$' || { echo main is needed >&2; exit 1; }");
    site.0.fails(APPLY, "main is needed").await;
    assert_eq!(site.files(), "one packaged");

    site.command("valid", "true");
    site.command("healthy", "test -e main || { echo main is missed >&2; exit 1; }");
    site.0.fails("apply site --retry --wait", "main is missed").await;
    site.has_files("one packaged").await;

    site.command("healthy", "true");
    site.0.ok("apply site --retry --wait").await;
    assert_eq!(site.files(), "one");
    site.report_with("/etc/main").await;
    site.0.ok("export copy").await;
    assert_eq!(site.0.ok("diff copy --prune").await, "no changes");
}

#[tokio::test]
async fn directory_is_declared_and_edit_is_shown() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("main", "ours"), ("app/data/a", "one")], staged());
    site.add_entry(json!({"path": "/etc/app/data", "owner-at-runtime": "directory", "mode": "2750"}));
    site.assign("web");
    site.0.ok("check site --strict").await;
    site.0.ok(APPLY).await;

    let root = fs::canonicalize(site.0.at("web1/root")).unwrap();
    let mode = |path| fs::metadata(root.join(path)).unwrap().mode() & 0o7777;
    assert_eq!(["etc/app", "etc/app/data", "etc/app/data/a"].map(mode), [0o755, 0o2750, 0o644]);

    let show = format!("engine overwritten {}/etc/main --state-dir web1/engine", root.display());
    site.0.fails(&show, "no edit of").await;
    site.0.write("web1/root/etc/main", "canary edit\n");
    site.0.write("site/modules/web/templates/main", "newer\n");
    site.0.ok(APPLY).await;
    assert_eq!(site.0.ok(&show).await, "canary edit");
    site.0.sh("! grep -rq canary web1/engine");
}

#[tokio::test]
async fn fixed_mesh_has_the_same_choices() {
    let mut team = Team::empty(1);
    let address = team.servers();
    let pin = team.json("init").await["pin"].as_str().unwrap().to_owned();
    team.ok("machine add web1").await;
    let broker = format!("listen: \"{address}\"\njetstream {{ store_dir: js }}\ninclude \"broker.conf\"\n");
    team.write("mesh/nats.conf", broker);
    team.start_brokers();
    team.logged("broker1", "Server is ready").await;
    team.ok(&format!("init --server {address}")).await;

    team.write("web1/root/etc/main", "packaged\n");
    let root = fs::canonicalize(team.at("web1/root")).unwrap();
    let common = format!("--node web1 --socket fill.sock --server {address} --pin {pin}");
    let access =
        format!("--client {} --root {1} --prefix {1}", rustix::process::geteuid().as_raw(), root.display());
    let engine = format!("engine {common} --state-dir engine --creds mesh/accounts/engine.web1 {access}");
    team.start("engine", &engine);
    team.start(
        "node",
        &format!("node {common} --state-dir client --creds mesh/accounts/provisioner.web1 --allow-root"),
    );

    let file = json!({"path": "/etc/main", "template": "main", "owner-at-runtime": "owned"});
    team.write("full.json", json!({"files": [file]}).to_string());
    team.write("empty.json", "{}");
    team.write("templates/main", "ours\n");
    let mut site = OneMachineMesh(team);

    for removal in ["unassign web1 web", "assign web1 web --module empty.json --templates templates"] {
        for (choice, files) in [("--restore", "packaged"), ("--keep-files", "ours")] {
            site.0.write("web1/root/etc/main", "packaged\n");
            site.0.ok("assign web1 web --module full.json --templates templates").await;
            site.has_files("ours").await;

            site.0.ok(removal).await;
            site.report_with("/etc/main (existed before)").await;
            site.0.ok(&format!("{removal} {choice}")).await;
            Fleet::until(false, async || site.0.run("report --json").await.out.contains("failed")).await;
            site.has_files(files).await;
        }
    }

    // An engine that is down only sees the last of two changes.
    site.0.sh("rm web1/root/etc/main");
    site.0.ok("assign web1 web --module full.json --templates templates").await;
    site.has_files("ours").await;
    // The file appears before the engine has recorded its change, and a restarted engine would undo that.
    site.report_with(r#""path":"/etc/main""#).await;
    site.0.kill("engine");
    site.0.ok("assign web1 web --module empty.json --templates templates --keep-files").await;
    site.0
        .write("other.json", r#"{"files":[{"path":"/etc/a","template":"main","owner-at-runtime":"owned"}]}"#);
    site.0.ok("assign web1 web --module other.json --templates templates").await;
    site.0.start("engine", &engine);
    site.has_files("ours ours").await;
}

#[tokio::test]
#[ignore = "long: builds the last release"]
async fn peers_of_0_6_get_only_what_they_do_right() {
    let mut site = OneMachineMesh::new().await;
    let new = std::mem::replace(&mut site.0.program, crate::slow::rolling_upgrade::last_release());
    site.0.kill("web1");
    site.0.sh("rm -rf web1/engine");
    site.start();
    let old = std::mem::replace(&mut site.0.program, new.clone());
    site.module("web", &[("a", "one"), ("main", "ours")], json!({}));
    site.assign("web");
    site.0.ok("apply site --now --wait").await;

    site.module("web", &[("a", "one")], json!({}));
    for line in
        ["apply site", "apply site --keep-files", "unassign web1 web", "unassign web1 web --keep-files"]
    {
        site.0.fails(line, "0.6.0 or older runs on web1").await;
    }
    site.add_entry(json!({"path": "/etc/main", "owner-at-runtime": "absent"}));
    site.0.fails("apply site --restore", "cannot read a plan with absent files").await;
    assert_eq!(site.files(), "one ours");

    site.module("web", &[("a", "one")], json!({}));
    site.0.ok("apply site --restore --now --wait").await;
    assert_eq!(site.files(), "one packaged");

    // The upgrade itself changes no file, and runs no action.
    site.0.kill("web1");
    site.0.sh("chmod 666 web1/root/etc/a");
    let reloads = site.reloads();
    site.start();
    site.report_with(env!("CARGO_PKG_VERSION")).await;
    site.0.ok("apply site --wait").await;
    assert_eq!(
        (fs::metadata(site.0.at("web1/root/etc/a")).unwrap().mode() & 0o777, site.reloads()),
        (0o666, reloads)
    );

    site.0.program = old;
    site.0.start("serve", "serve --state-dir old-serve");
    site.0.logged("serve", "machines can join").await;
    for kind in ["absent", "directory"] {
        site.module("web", &[("a", "one")], json!({}));
        site.add_entry(json!({"path": "/etc/other", "owner-at-runtime": kind}));
        site.0.fails("check site", "files[1]").await;
    }
    site.0.program = new;
    site.0.fails("apply site --now", "runs on an instance of `serve`").await;
}
