//! Tests the order, the search and the marks of the list of servers.

use quartermaster_actors::model::{CredentialView, HostState};
use quartermaster_actors::scheduler::HostView;
use quartermaster_proto::choria::Identity;

use super::samples::FIRST_NAME;
use super::support::*;

/// The names in the table, without their domain.
fn names(page: &str) -> Vec<String> {
    let rows = page.split("><th scope=\"row\"><a class=\"host\" href=\"/hosts/").skip(1);
    rows.map(|row| row.split(['.', '"']).next().unwrap().to_owned()).collect()
}

/// Where the link with this text leads.
fn link(page: &str, text: &str) -> Option<String> {
    let (before, _) = page.split_once(&format!("\">{text}</a>"))?;
    Some(before.rsplit('"').next()?.replace("&amp;", "&"))
}

#[actix_web::test]
async fn every_column_sorts_the_whole_fleet() {
    let site = TestServer::open().await;
    for (sort, first) in [
        ("server", ["a_host-1", "done-1", "node-000"]),
        ("-server", ["web-3", "node-249", "node-248"]),
        ("state", ["web-3", "node-001", "node-003"]),
        ("-state", ["node-000", "node-002", "node-004"]),
        ("for", ["done-1", "node-000", "node-001"]),
        ("-for", ["node-249", "node-248", "node-247"]),
        ("what", ["a_host-1", "web-3", "node-001"]),
        ("-what", ["node-001", "node-003", "node-005"]),
        ("expires", ["done-1", "a_host-1", "node-000"]),
        ("-expires", ["done-1", "a_host-1", "node-000"]),
        ("seen", ["done-1", "node-249", "node-248"]),
        ("-seen", ["node-000", "node-001", "node-002"]),
    ] {
        let page = site.get(&format!("/hosts?sort={sort}")).await.body;
        assert_eq!(names(&page)[..3], first, "{sort}");
        assert!(page.contains("<b>253</b> servers"), "{sort}");

        let direction = if sort.starts_with('-') { "descending" } else { "ascending" };
        let reversed = sort.strip_prefix('-').map_or_else(|| format!("-{sort}"), str::to_owned);
        let heading = format!("aria-sort=\"{direction}\"><a href=\"/hosts?sort={reversed}\">");
        assert!(page.contains(&heading) && page.matches("aria-sort").count() == 1, "{sort}: {page}");
    }

    let unknown = site.get("/hosts?sort=size").await;
    assert!(unknown.status == 400 && unknown.body.contains("must be server, state"), "{unknown:?}");
    site.close().await;
}

#[actix_web::test]
async fn links_keep_filter_and_order() {
    let site = TestServer::open().await;
    let unsorted = site.get("/hosts?q=node*&state=waiting").await.body;
    let ascending = site.get(&link(&unsorted, "Duration").unwrap()).await.body;
    let first = site.get(&link(&ascending, "Duration").unwrap()).await.body;
    let second = site.get(&link(&first, "Next page").unwrap()).await.body;

    let expected: Vec<_> = (0..125).rev().map(|n| format!("node-{:03}", 2 * n)).collect();
    assert_eq!([names(&first), names(&second)].concat(), expected);
    assert_eq!(link(&second, "Next page"), None);
    assert_eq!(link(&second, "First page").unwrap(), "/hosts?q=node*&state=waiting&sort=-for");
    assert!(second.contains("name=\"q\" value=\"node*\"") && second.contains("name=\"sort\" value=\"-for\""));

    let beyond = site.get(&format!("/hosts?sort=for&skip={}", usize::MAX)).await;
    assert!(beyond.status == 200 && beyond.body.contains("No servers match."), "{beyond:?}");
    site.close().await;
}

#[actix_web::test]
async fn search_takes_a_part_or_patterns() {
    let site = TestServer::open().await;
    let two_names = format!("web-3.example.net+{FIRST_NAME}");
    for (search, expected) in [
        ("eb-", ["web-3"].as_slice()),
        ("eb-*", &[]),
        ("*-1.example.net", &["a_host-1", "done-1"]),
        ("web*+done*", &["done-1", "web-3"]),
        (two_names.as_str(), &["a_host-1", "web-3"]),
    ] {
        assert_eq!(names(&site.get(&format!("/hosts?q={search}")).await.body), expected, "{search}");
    }
    site.close().await;
}

#[actix_web::test]
async fn blocked_server_is_marked_and_not_green() {
    let site = TestServer::open().await;
    let problem = Some("the CA expires; see docs/rotation.md".to_owned());
    let credential = CredentialView { issued: 0, expires: 9, renews: Some(5), stranded: false, problem };
    let host = HostView::new(Identity::parse("stuck").unwrap(), HostState::Serving);
    site.desk.more_hosts.lock().unwrap().push(HostView { credential: Some(credential), ..host });

    for path in ["/hosts?q=stuck", "/hosts/stuck"] {
        let page = site.get(path).await.body;
        assert!(page.contains("✗ renewal blocked") && !page.contains("dot serving"), "{path}: {page}");
        assert!(page.contains("href=\"/docs/rotation.md\""), "{path}: {page}");
    }
    assert_eq!(names(&site.get("/hosts?mark=blocked").await.body), ["stuck"]);
    for path in ["/hosts?q=done-1", "/hosts/done-1.example.net"] {
        let page = site.get(path).await.body;
        assert!(!page.contains("renewal blocked") && page.contains("dot serving"), "{path}: {page}");
    }
    site.close().await;
}
