//! Symbolic links, with the operator's commands.

use super::*;

impl OneMachineMesh {
    /// `web` has the file `a`, and the link `main` in place of the packaged file.
    fn link_main(&self, content: &str, target: &str) {
        self.module("web", &[("a", content)], staged());
        let reload = fs::canonicalize(self.0.at("web1/commands/reload")).unwrap();
        self.add_entry(json!({
            "path": "/etc/main", "owner-at-runtime": "link", "target": target,
            "validate": ["valid", "%s"], "on-change": {"command": [reload]},
        }));
        self.assign("web");
    }

    fn main_target(&self) -> Option<String> {
        Some(fs::read_link(self.0.at("web1/root/etc/main")).ok()?.display().to_string())
    }
}

#[tokio::test]
async fn link_is_previewed_validated_rolled_back_and_removed() {
    let site = OneMachineMesh::new().await;
    site.command("valid", r#"cat "$1" > /dev/null && ! grep -H typo "$1" >&2"#);
    site.command("healthy", "! grep bad main >&2");
    site.0.write("web1/root/typo", "typo\n");
    site.0.write("web1/root/bad", "bad\n");

    // The validator reads the new file through the new link.
    site.link_main("one", "a");
    let diff = site.0.ok("diff site").await;
    assert!(diff.contains("create or replace the link /etc/main on web1 (web; target a)"), "{diff}");
    assert!(site.0.ok("render site web1").await.contains("==> /etc/main (web, link) <==\n-> a"));
    site.0.ok("render site web1 --out rendered").await;
    assert_eq!(fs::read_link(site.0.at("rendered/etc/main")).unwrap().to_str(), Some("a"));
    site.0.ok(APPLY).await;
    site.reloaded(&["one one"]).await;

    site.0.ok("export exported").await;
    site.0.ok("diff exported --exit-code").await;

    site.link_main("one", "../bad");
    let diff = site.0.ok("diff site").await;
    assert!(diff.contains("(web; target a → ../bad)") && diff.contains("commands/reload on web1"), "{diff}");
    site.0.fails(APPLY, "rolled-back").await;
    site.reloaded(&["one one", "one bad", "one one"]).await;

    site.link_main("two", "../typo");
    site.0.fails(APPLY, "validation with valid failed").await;
    assert_eq!((site.main_target().as_deref(), site.reloads().len()), (Some("a"), 3));

    site.0.ok("unassign web1 web --restore --wait").await;
    site.reloaded(&["one one", "one bad", "one one", "packaged"]).await;
    assert_eq!(site.main_target(), None);
}

#[tokio::test]
#[ignore = "long: builds the last release"]
async fn machine_of_0_6_rejects_a_plan_with_a_link() {
    let mut site = OneMachineMesh::new().await;
    site.0.kill("web1");
    site.link_main("one", "a");
    site.0.ok("apply site --now").await;

    // The machine is downgraded when the plan is already published.
    let new = std::mem::replace(&mut site.0.program, crate::slow::rolling_upgrade::last_release());
    site.0.sh("rm -rf web1/engine");
    site.start();
    site.0.program = new;
    site.report_with("provisioning.files[1]").await;
    assert_eq!(site.files(), "packaged");

    site.link_main("two", "a");
    site.0.fails("apply site --now", "cannot read a plan with absent files, directories or links").await;

    site.0.kill("web1");
    site.start();
    site.reloaded(&["one one"]).await;
}
