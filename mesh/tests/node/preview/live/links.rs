//! Symbolic links in a live preview.

use serde_json::json;

use super::{join, plant, plant_link};
use crate::preview::{assert_says, declare, module};
use crate::support::Team;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn links_are_compared_and_never_followed() {
    let team = Team::running("").await;
    let _machines = join(&team, "web1", 1).await;
    plant(&team, "web1", "/etc/behind", "canary\n", 0o644);
    plant(&team, "web1", "/etc/file", "old\n", 0o644);
    for (name, target) in [("same", "new"), ("other", "behind"), ("unwanted", "behind"), ("odd", "\u{1b}[2J")]
    {
        plant_link(&team, "web1", &format!("/etc/{name}"), target);
    }

    let link = |name| json!({"path": format!("/etc/{name}"), "owner-at-runtime": "link", "target": "new"});
    let mut files = Vec::from(["file", "missing", "odd", "other", "same"].map(link));
    files.push(json!({"path": "/etc/unwanted", "owner-at-runtime": "absent"}));
    module(&team, "app", json!({"files": files}), &[("unused", "")]);
    declare(&team, &["groups: {web: [web1]}", "assignments: {web1: [app]}"]);

    assert_eq!(
        team.ok("diff site --live").await,
        "change the link /etc/file on web1 (app; target new, in place of a file)
--- a/etc/file
+++ /dev/null
@@ -1 +0,0 @@
-old

create the link /etc/missing on web1 (app; target new)

change the link /etc/odd on web1 (app; target \\u{1b}[2J → new)

change the link /etc/other on web1 (app; target behind → new)

delete the link /etc/unwanted on web1 (app; target behind)"
    );
    team.ok("apply site --wait").await;
    assert_eq!(team.ok("diff site --live --exit-code").await, "no changes on web1");

    let mut same = link("same");
    module(&team, "app", json!({"files": [same]}), &[("unused", "")]);
    let shown = team.ok("diff site --live --restore").await;
    assert_says(&shown, &["in place of a link to new", "+old", "(app; target new → behind)"]);
    assert!(!shown.contains("canary"), "{shown}");

    // An emulated machine's root is not /etc.
    same["validate"] = json!(["check-nginx"]);
    module(&team, "app", json!({"files": [same]}), &[("unused", "")]);
    team.fails("diff site --live --exit-code --keep-files", "need an engine with --root /etc").await;
}
