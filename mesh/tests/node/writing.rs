//! Tests when files are restored, kept, left alone and removed.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::time::Duration;

use quartermaster_mesh_proto::key;
use quartermaster_test_support::files::set_mode;
use serde_json::json;

use crate::support::{Site, eventually, eventually_equals, never};

/// An owned file that was edited, deleted or got another mode or owner is restored within a minute, and its
/// program is notified once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owned_file_is_restored() {
    let site = Site::running(&["web1"], 60).await;
    // Without an owner in the plan, a file keeps its current one.
    let (user, group) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let (user, group) = (user.to_string(), group.to_string());
    let more = json!({"mode": "0640", "owner": user, "group": group, "on-change": {"command": [site.web1().teller("tell")]}});
    site.assign(&site.web1().module("forge").file_with("a", "as it should be", more)).await;
    site.says("web1", "forge", "applied a=written").await;
    let path = site.web1().path("a");
    let owner = fs::metadata(&path).unwrap().uid();
    let is_as_it_was = || {
        let found = fs::metadata(&path).ok()?;
        let is_same = found.permissions().mode() & 0o7777 == 0o640
            && found.uid() == owner
            && fs::read_to_string(&path).is_ok_and(|text| text == "as it should be");
        is_same.then_some(())
    };
    let spoils: [(&str, &dyn Fn()); 4] = [
        ("edited", &|| fs::write(&path, "edited").unwrap()),
        ("opened", &|| set_mode(&path, 0o666)),
        ("given away", &|| {
            if rustix::process::geteuid().is_root() {
                std::os::unix::fs::chown(&path, Some(1), Some(1)).unwrap();
            } else {
                fs::write(&path, "given away").unwrap();
            }
        }),
        ("deleted", &|| fs::remove_file(&path).unwrap()),
    ];
    let place = site.tap.here();
    for (what, spoil) in spoils {
        let told = site.web1().told("tell");
        spoil();
        eventually(&format!("it is back after it was {what}"), is_as_it_was).await;
        eventually("its program is told", || (site.web1().told("tell") > told).then_some(())).await;
        assert_eq!(site.web1().told("tell"), told + 1, "{what}");
    }
    // The first report mentions the overwritten edit. The others are the same, and only reported once.
    assert_eq!(site.published(place, "web1", "forge"), ["applied a=restored"; 2]);
    let reports = site.tap.since(place, &quartermaster_mesh_proto::key::applied_subject("web1", "forge"));
    let has_note = reports.iter().map(|report| report.json()["files"][0]["note"].is_string());
    assert_eq!(has_note.collect::<Vec<_>>(), [true, false]);
}

/// A seed file is written once and never changed afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seed_is_written_once() {
    let site = Site::running(&["web1"], 60).await;
    let seed = json!({"owner-at-runtime": "seed"});
    let module =
        |text: &str| site.web1().module("forge").file_with("a", text, seed.clone()).file("mark", text);
    site.assign(&module("one")).await;
    site.says("web1", "forge", "applied a=seeded, mark=written").await;
    fs::write(site.web1().path("a"), "edited by hand").unwrap();
    site.assign(&module("two")).await;
    site.says("web1", "forge", "applied a=kept, mark=written").await;
    assert_eq!(site.web1().read("a").unwrap(), "edited by hand");
}

/// Twenty minutes without changes do nothing: the files stay the same, no program is notified, and nothing is
/// reported or stored. A value that is stored differently but gives the same file doesn't change it either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_client_does_nothing_for_twenty_minutes() {
    let mut site = Site::running(&["web1"], 240).await;
    site.store("own/forge/pw", b"t44-secret");
    site.config("web1", "forge", "a", "{\"x\":1,\"y\":2}").await;
    let tell = json!({"on-change": {"command": [site.web1().teller("tell")]}});
    let module = site
        .web1()
        .module("forge")
        .file_with("a", "fixed ${secret:pw} ${config:b}", tell.clone())
        .file_with("m", "[s]\nk=1\n", json!({"owner-at-runtime": "managed", "managed": {"format": "ini"}}))
        .file_with("s", "seed", json!({"owner-at-runtime": "seed"}))
        .secret("pw");
    site.config("web1", "forge", "b", "1").await;
    site.assign(&module).await;
    site.is("web1", "forge", "applied").await;
    let look = || {
        ["a", "m", "s"].map(|name| {
            let found = fs::metadata(site.web1().path(name)).unwrap();
            (found.ino(), found.mtime(), found.mtime_nsec())
        })
    };
    // The second minute may report `unchanged` once, for its first check.
    let writes = || site.web1().engine.as_ref().unwrap().log().matches("write").count();
    let (files, told, place) = (look(), site.web1().told("tell"), site.tap.here());
    let _ = writes();
    never(Duration::from_secs(5), || (look() != files).then(|| "a file was touched".to_owned())).await;
    assert_eq!(site.web1().told("tell"), told);
    assert_eq!(site.published(place, "web1", "forge"), Vec::<String>::new());
    for prefix in ["$KV.", "mesh-vault."] {
        assert!(site.tap.since(place, prefix).is_empty(), "{prefix}");
    }
    // A value whose stored text is different but gives the same file.
    site.config("web1", "forge", "b", "1").await;
    never(Duration::from_secs(1), || (look() != files).then(|| "a file was touched".to_owned())).await;
    assert_eq!(site.web1().told("tell"), told);
    // The client still works.
    fs::write(site.web1().path("a"), "edited").unwrap();
    site.web1().holds("a", "fixed t44-secret 1").await;
    site.check_secrets();
}

/// A removed module leaves nothing behind, even if the engine or the client was down meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unassigned_module_leaves_nothing() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/first/pw", b"t48-secret");
    let module = |site: &Site, name: &str| site.web1().module(name).file(name, "${config:a}").item("c", "x");
    for name in ["first", "second", "third"] {
        site.config("web1", name, "a", "1").await;
        site.assign(&module(&site, name)).await;
        site.says("web1", name, &format!("applied {name}=written")).await;
    }
    let place = site.tap.here();
    site.unassign("web1", "first").await;
    gone(&site, place, "first").await;

    site.web1_mut().engine = None;
    let place = site.tap.here();
    site.unassign("web1", "second").await;
    eventually_equals(Vec::<String>::new(), || site.needs("web1", "second")).await;
    assert!(site.web1().read("second").is_some(), "nobody is there to take it away");
    site.machines[0].start_engine().await;
    gone(&site, place, "second").await;

    site.web1_mut().client = None;
    let place = site.tap.here();
    site.unassign("web1", "third").await;
    eventually("the engine takes the file", || site.web1().read("third").is_none().then_some(())).await;
    assert_ne!(site.needs("web1", "third").await, [""; 0]);
    site.web1_mut().start_client();
    gone(&site, place, "third").await;
    site.check_secrets();
}

/// Waits until a module's needs, items, report and file are gone and `removed` was published.
async fn gone(site: &Site, place: usize, module: &str) {
    site.tap
        .until(place, "removed", |heard| {
            let is_it =
                heard.subject == format!("prov.applied.web1.{module}") && heard.json()["state"] == "removed";
            is_it.then_some(())
        })
        .await;
    eventually_equals(Vec::<String>::new(), || site.needs("web1", module)).await;
    let (item, report) = (format!("web1.c.{module}"), format!("web1.{module}"));
    eventually_equals(None, || site.connection.get(key::COLLECT, &item)).await;
    eventually_equals(None, || site.connection.get(key::APPLIED, &report)).await;
    eventually("its file is gone", || site.web1().read(module).is_none().then_some(())).await;
}

/// When a plan drops files, owned files are removed, edited seed files stay, and a managed file only loses
/// our part.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_file_is_removed_and_foreign_files_stay() {
    let site = Site::running(&["web1"], 1).await;
    fs::write(site.web1().path("managed"), "theirs\n").unwrap();
    let block = json!({"owner-at-runtime": "managed", "managed": {"format": "block", "comment": "#"}});
    let seed = json!({"owner-at-runtime": "seed"});
    let all = site
        .web1()
        .module("forge")
        .file("stays", "x")
        .file("sub/folder/owned", "x")
        .file_with("seed", "x", seed.clone())
        .file_with("edited", "x", seed)
        .file_with("managed", "ours\n", block);
    site.assign(&all).await;
    site.is("web1", "forge", "applied").await;
    let managed = site.web1().read("managed").unwrap();
    assert!(managed.starts_with("theirs\n") && managed.contains("ours\n"), "{managed}");
    fs::write(site.web1().path("edited"), "by hand").unwrap();
    site.assign(&site.web1().module("forge").file("stays", "x")).await;
    let expected = [("edited", "by hand"), ("managed", "theirs\n"), ("stays", "x")];
    let expected = expected.map(|(name, text)| (name.to_owned(), text.to_owned()));
    eventually("the rest is gone", || site.web1().files().into_iter().eq(expected.clone()).then_some(()))
        .await;
    eventually("folders of ours go when they are empty", || {
        (!site.web1().path("sub").exists()).then_some(())
    })
    .await;
}
