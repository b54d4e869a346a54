//! Tests what `diff` shows of a change: the values of settings, the policies, and the lifetime of credentials.

use std::fs;

use quartermaster_test_support::wait::eventually_equals;
use quartermaster_test_support::{repository, sized};
use serde_json::{Value, json};

use super::canary::{FLEET_LOGIN, FLEET_PATIENCE};
use super::selectors::{READ_TOKEN, bearer, get, log_in, put, run, with_rules};
use crate::admission::single::TOKEN;
use crate::cluster::site::{Member, members};
use crate::control::permissions::documented;
use crate::control::site::operation;
use crate::support::site::Site;
use crate::support::{BrokerOptions, eventually, eventually_within};

async fn start(instance: &mut Member) {
    instance.kill();
    instance.start();
    instance.process().ready().await;
}

async fn serves(instance: &mut Member, servers: u64) {
    eventually("all serve", || instance.process().fleet("serving") == servers).await;
}

fn rules(configuration: &Value, action: &str) -> String {
    let policy =
        format!("policy default deny\nallow\tchoria=ann\t{action}\t*\t*\n# token=hunter2-{action}\n");
    let all = json!({"configuration": configuration, "action_policies": {"rpcutil.policy": policy}});
    json!({"all": all, "rules": [{"names": ["*"]}]}).to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn values_are_shown_to_all_and_policies_to_admins() {
    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    put(&site, "rules.yaml", &rules(&json!({"ttl": 60, "plugin.nats.pass": "hunter2"}), "ping"));
    let control = BrokerOptions::new().extra(&documented()).start();
    let login = format!("control: {{server: '{}', user: instance, password: secret1}}", control.url());
    let mut instance =
        members(&site, &dir, 1, &format!("{}\n{FLEET_LOGIN}\n{login}", with_rules(&site))).remove(0);
    start(&mut instance).await;
    let _servers = site.servers("web", 2, |_| ()).await;
    serves(&mut instance, 2).await;

    let changed = json!({
        "ttl": 90, "registerinterval": 600, "plugin.nats.pass": "hunter2b", "plugin.mine": "hunter2",
        "plugin.choria.security.request_signer.url": "https://ann:hunter2@aaa.example.net/",
    });
    put(&site, "rules.yaml", &rules(&changed, "inventory"));
    put(&site, "reader", "secret2");
    put(&site, "operator", "secret3");
    let diff_as = async |user: &str, options: &str| {
        let login =
            format!("--server {} --user {user} --password-file {}", control.url(), site.path(user).display());
        operation(&format!("diff {options} {login} --timeout 30s").split_whitespace().collect::<Vec<_>>())
            .await
    };
    eventually_equals(Some(0), || async { diff_as("reader", "").await.code }).await;

    let mut shown = Vec::new();
    for (user, is_admin) in [("reader", false), ("operator", true)] {
        shown.push((diff_as(user, "").await.out, is_admin));
        shown.push((diff_as(user, "--json").await.out, is_admin));
    }
    for (token, is_admin) in [(READ_TOKEN, false), (TOKEN, true)] {
        let cookie = log_in(&mut instance, token);
        shown.push((get(&mut instance, "/api/v1/diff", &bearer(token)).1, is_admin));
        shown.push((get(&mut instance, "/outdated", &cookie).1, is_admin));
    }
    shown.push((get(&mut instance, "/api/v1/hosts/web1.example.net", &bearer(READ_TOKEN)).1, false));
    for (text, is_admin) in &shown {
        assert!(
            text.contains("registerinterval") && text.contains("600") && !text.contains("hunter2"),
            "{text}"
        );
        assert_eq!(text.contains("policy default deny"), *is_admin, "{text}");
    }

    let expected = "\
~ 2 servers      (rpcutil.policy): changed
                   --- current
                   +++ new
                   @@ -1,3 +1,3 @@
                    policy default deny
                   -allow  choria=ann  ping  *  *
                   +allow  choria=ann  inventory  *  *
                    # [redacted]
                 plugin.choria.security.request_signer.url: added as [redacted]
                 plugin.mine: added as [redacted]
                 plugin.nats.pass: changed
                 registerinterval: added as 600
                 ttl: 60 → 90
                 web1.example.net, web2.example.net
";
    assert_eq!(shown[2].0, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn shorter_validity_outdates_until_reprovisioned() {
    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    put(&site, "rules.yaml", &rules(&json!({}), "ping"));
    let with_validity = |time: &str| {
        let yaml = format!("{}\n{FLEET_LOGIN}\nserver_jwt_validity: {time}", with_rules(&site));
        members(&site, &dir, 1, &yaml).remove(0)
    };
    let mut instance = with_validity("90d");
    start(&mut instance).await;
    let _servers = site.servers("web", 2, |_| ()).await;
    serves(&mut instance, 2).await;

    // A preview has the policies too, and uses the validity in the command's configuration.
    put(&site, "next.yaml", &rules(&json!({}), "inventory"));
    let preview = format!("diff --rules {}", site.path("next.yaml").display());
    let shown = run(&with_validity("30d"), &preview).await;
    assert!(
        shown.out.contains("+allow  choria=ann  inventory") && shown.out.contains("90 d → 30 d"),
        "{shown:?}"
    );

    for (validity, expected) in [
        ("180d", "= 2 servers      up to date\n"),
        (
            "30d",
            "~ 2 servers      (lifetime): 90 d → 30 d\n                 web1.example.net, web2.example.net\n",
        ),
    ] {
        instance.process().signal(rustix::process::Signal::TERM);
        instance.process().wait(crate::support::site::PATIENCE).await;
        instance = with_validity(validity);
        start(&mut instance).await;
        eventually_equals(expected.to_owned(), || async { run(&instance, "diff").await.out }).await;
    }

    let ran = run(&instance, "reprovision --outdated --wait --reason shorter").await;
    assert!(ran.code == Some(0) && ran.out.contains("2 of 2 servers"), "{ran:?}");
    assert_eq!(run(&instance, "diff --exit-code").await.code, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn one_region_changes_first_as_documented() {
    let page = fs::read_to_string(repository().join("docs/changes.md")).unwrap();
    let section = page.split_once("## Change one region first").unwrap().1;
    let blocks: Vec<_> = section.split("```").skip(1).step_by(2).collect();
    let rules = |first: &str| format!("lookup: {{file: hosts.csv}}\nrules:{first}  - names: ['*']\n");

    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    put(&site, "hosts.csv", "name,site\nweb1.example.net,rome\nweb2.example.net,london\n");
    put(&site, "rules.yaml", &rules("\n"));
    let mut instance = members(&site, &dir, 1, &format!("{}\n{FLEET_LOGIN}", with_rules(&site))).remove(0);
    start(&mut instance).await;
    let servers = site.servers("web", 2, |_| ()).await;
    serves(&mut instance, 2).await;

    put(&site, "rules.yaml", &rules(blocks[0].strip_prefix("yaml").unwrap()));
    for line in blocks[1].split("&&") {
        let ran = run(&instance, line.trim().strip_prefix("quartermaster ").unwrap()).await;
        assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
    }
    let configures: Vec<_> =
        servers.report().servers.values().map(|server| server.record.configures).collect();
    assert_eq!(configures, [2, 1]);
}

/// The long size needs several pages of snapshots, some of which have no selected server.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_rules_are_previewed_for_every_selected_server() {
    let count = sized(3_u16, 2_200);
    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    put(&site, "rules.yaml", &rules(&json!({"ttl": 60}), "ping"));
    let mut instance = members(&site, &dir, 1, &format!("{}\n{FLEET_LOGIN}", with_rules(&site))).remove(0);
    start(&mut instance).await;
    let _servers = [site.servers("db", count.into(), |_| ()).await, site.servers("web", 2, |_| ()).await];
    let all = u64::from(count) + 2;
    eventually_within(FLEET_PATIENCE, "all serve", || instance.process().fleet("serving") == all).await;

    for (ttl, expected) in [("90", "90"), ("${server.facts.cores}", "2")] {
        put(&site, "next.yaml", &rules(&json!({"ttl": ttl}), "ping"));
        for (names, servers) in [("", all), ("'web*'", 2)] {
            let ran =
                run(&instance, &format!("diff {names} --rules {}", site.path("next.yaml").display())).await;
            let words = ran.out.replace(',', "").split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(words.starts_with(&format!("~ {servers} servers ttl: 60 → {expected} ")), "{ran:?}");
        }
    }
}
