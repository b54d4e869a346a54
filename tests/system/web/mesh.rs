//! Tests the page of `quartermaster-mesh serve` in a browser.

use quartermaster_lab::mesh::fleet::{APP, FleetMesh, write_app};
use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::require;
use serde_json::Value;

use crate::support::browser::{Browser, browsers};
use crate::support::eventually;

#[tokio::test]
async fn the_page_follows_the_machines_and_says_when_it_is_out_of_date() {
    let (browsers, axe) = (browsers(), std::fs::read_to_string(require::fetched("axe")).unwrap());
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    let mut mesh = FleetMesh::start(require::nats_server(), dir.path(), &[]).await.unwrap();
    mesh.restart("serve", &format!("serve --page 127.0.0.1:{port}")).await.unwrap();
    write_app(dir.path(), "${config:title} ${secret:password}", Value::Null).unwrap();
    for line in [
        "group add web web[1-9]",
        "vault set own/app/password < good",
        "config set @web app title first",
        &format!("assign @web {APP}"),
    ] {
        mesh.run(line).await.unwrap();
    }
    let (others, last) = (mesh.machines("web1").await.unwrap(), mesh.machines("web[2-7]").await.unwrap());
    eventually("all have their file", || others.count("first good") + last.count("first good") == 7).await;
    let browser = Browser::start(browsers).await;
    browser.go(&format!("http://127.0.0.1:{port}/")).await;
    browser.until("#verdict", "all 7 machines are in the declared state").await;

    browser.value("document.querySelector('.brand').focus()").await;
    drop(last);
    let file =
        serde_json::json!({"path": "/etc/other.conf", "template": "app.conf", "owner-at-runtime": "owned"});
    let without_values = serde_json::json!({"files": [file], "secrets": [{"name": "password"}]});
    std::fs::write(mesh.dir.join("other.json"), without_values.to_string()).unwrap();
    mesh.run("assign web1 other --module other.json --templates app/templates").await.unwrap();
    browser.until("#verdict", "7 of 7 machines need attention").await;
    browser.until("#findings", "offline last seen").await;
    assert_eq!(browser.value("document.activeElement.className").await, "brand", "updates keep the focus");
    browser.until("#findings", "web6 Show all 6").await;
    browser.click("#findings .said a").await;
    browser.until("#findings", "web6 web7").await;
    assert_eq!(browser.complaints().await, [""; 0]);
    browser.save_every_look("mesh").await;
    for (width, height, scheme) in [(1280, 900, "light"), (360, 740, "dark")] {
        browser.looks(width, height, scheme).await;
        browser.go(&format!("http://127.0.0.1:{port}/")).await;
        // The page is not updated while text is selected.
        browser.value("getSelection().selectAllChildren(document.querySelector('.where'))").await;
        let barriers = browser.barriers(&axe).await;
        assert!(barriers.is_empty(), "{barriers:#?}");
    }
    let label = "getComputedStyle(document.querySelector('#findings .many'), '::before').content";
    assert_eq!(browser.value(label).await, "\"machines: \"", "on a phone");
    mesh.kill("serve").await;
    browser.until("#stale", "out of date").await;
    assert_eq!(browser.value("document.getElementById('verdict').offsetParent").await, Value::Null);
    browser.quit().await;
}
