//! Tests that commands and the HTTP API find a server's name in any case, on all instances of a cluster.

use quartermaster_emulator::emulate::Fleet;
use quartermaster_test_support::files::write_private;
use serde_json::Value;
use tempfile::TempDir;

use super::site::Ran;
use crate::cluster::shared::{share, site};
use crate::cluster::site::{Member, members};
use crate::fleet::canary::FLEET_LOGIN;
use crate::support::eventually;
use crate::support::site::Site;

const TOKEN: &str = "an-admin-token-of-sufficient-length";
/// So many servers have each prefix, so that some names have their two spellings on different instances.
const COUNT: usize = 4;

/// Two instances. `Web1` to `Web4` are in service, and `db1` to `db4` and `DB1` to `DB4` fail.
async fn cluster() -> (Vec<Member>, Vec<Fleet>, Site, TempDir) {
    let (site, dir) = site();
    let token = site.path("admin.token");
    write_private(&token, TOKEN);
    site.helper_also("case $identity in db*|DB*) exit 3;; esac");
    // Either instance may provision a server, and `helper test` has to decrypt its stored input.
    let facts_key = site.path("facts.key");
    write_private(&facts_key, "a secret that all instances have");
    let yaml = format!(
        "cluster: {{mode: shared, ttl: 10m}}\nretry: {{first: 10m}}\nweb: {{anonymous_read: true, admin_token_file: {}}}\n\
         facts_key_file: {}\n{FLEET_LOGIN}",
        token.display(),
        facts_key.display()
    );
    let mut members = members(&site, &dir, 2, &yaml);
    share(&mut members).await;

    let mut fleets = Vec::new();
    for prefix in ["Web", "db", "DB"] {
        fleets.push(site.servers(prefix, COUNT, |_| ()).await);
    }
    for member in &mut members {
        eventually("each instance counts all servers", || {
            let status = member.process().status();
            let is_complete = !status["warnings"].to_string().contains("may be missing");
            is_complete && status["fleet"]["serving"] == COUNT && status["fleet"]["retrying"] == 2 * COUNT
        })
        .await;
    }
    (members, fleets, site, dir)
}

async fn run(member: &Member, line: &str) -> Ran {
    member.command(&line.split(' ').collect::<Vec<_>>()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_find_a_name_in_any_case() {
    let (members, _fleets, _site, _dir) = cluster().await;

    for line in [
        "host web1.EXAMPLE.net",
        "hosts --text WEB1",
        "retry web1.EXAMPLE.net --reason test",
        "reject web1.EXAMPLE.net --reason test",
        "diff web1.EXAMPLE.net --json",
        "reprovision web1.EXAMPLE.net --dry-run",
        "forget web1.EXAMPLE.net --dry-run",
    ] {
        let ran = run(&members[0], line).await;
        assert!(ran.code == Some(0) && ran.out.contains("Web1.example.net"), "{line}: {ran:?}");
    }

    let tested = run(&members[0], "helper test --identity web1.EXAMPLE.net").await;
    assert!(tested.out.contains("the server's real input"), "{tested:?}");

    let unknown = run(&members[0], "host New1.example.net").await;
    assert!(unknown.code == Some(1) && unknown.err.contains("`New1.example.net`"), "{unknown:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn exact_name_wins_and_ambiguous_one_is_refused() {
    let (members, _fleets, _site, _dir) = cluster().await;

    let mut refused = vec![run(&members[0], "helper test --identity Db1.example.net").await];
    for operation in ["host", "watch", "diff"] {
        refused.push(run(&members[0], &format!("{operation} Db1.example.net")).await);
    }
    for operation in ["retry", "forget", "remove", "accept", "reject", "reprovision"] {
        refused.push(run(&members[0], &format!("{operation} Db1.example.net --reason test")).await);
    }
    for ran in refused {
        assert!(ran.code == Some(1) && ran.err.contains(": DB1.example.net, db1.example.net"), "{ran:?}");
    }

    for number in 1..=COUNT {
        for filter in ["", " --state retrying"] {
            let ran = run(&members[0], &format!("forget db{number}.example.net --dry-run{filter}")).await;
            assert_eq!(ran.out, format!("would forget 1 server\n  db{number}.example.net\n"), "{ran:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn http_api_has_the_same_rule() {
    let (mut members, _fleets, _site, _dir) = cluster().await;
    let json = |body: &str| serde_json::from_str::<Value>(body).unwrap();

    for member in &mut members {
        let process = member.process();
        for number in 1..=COUNT {
            for (typed, found) in [("WEB", "Web"), ("db", "db"), ("DB", "DB")] {
                let (_, body) = process.get(&format!("/api/v1/hosts/{typed}{number}.example.net")).unwrap();
                assert_eq!(json(&body)["host"], format!("{found}{number}.example.net"), "{body}");
            }

            let path = format!("/api/v1/hosts/db{number}.example.net/forget");
            let filtered = r#"{"who":"ann","why":"test","state":"retrying","dry_run":true}"#;
            let (_, body) = process.post(&path, TOKEN, filtered).unwrap();
            assert_eq!(json(&body)["would_forget"]["hosts"], 1, "{body}");

            let path = format!("/api/v1/hosts/Db{number}.example.net/forget");
            let (code, body) = process.post(&path, TOKEN, r#"{"who":"ann","why":"test"}"#).unwrap();
            let candidates = format!("DB{number}.example.net, db{number}.example.net");
            assert!(code == 400 && body.contains(&candidates), "{code}: {body}");
        }
    }
}
