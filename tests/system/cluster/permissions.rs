//! Tests shared work on a broker that allows the instances exactly what the manual lists.

use async_nats::{ConnectOptions, jetstream};
use quartermaster_test_support::repository;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::shared::{share, shares, wait_until_sharing};
use super::site::{Member, members};
use crate::support::site::{PATIENCE, Site};
use crate::support::{Broker, BrokerOptions, eventually_within};

const BUCKET: &str = "QUARTERMASTER_CLAIMS";

/// What the manual of 313d80b9 lets an instance publish.
const RELEASED: [&str; 7] = [
    "quartermaster.audit",
    "$JS.API.INFO",
    "$JS.API.STREAM.CREATE.KV_QUARTERMASTER_CLAIMS",
    "$JS.API.STREAM.INFO.KV_QUARTERMASTER_CLAIMS",
    "$JS.API.STREAM.MSG.GET.KV_QUARTERMASTER_CLAIMS",
    "$JS.API.CONSUMER.CREATE.KV_QUARTERMASTER_CLAIMS.>",
    "$KV.QUARTERMASTER_CLAIMS.>",
];

/// The subjects in the paragraph of a page that begins with these words.
fn documented(page: &str, beginning: &str) -> Vec<String> {
    let text = std::fs::read_to_string(repository().join(page)).unwrap();
    let paragraph = text.split("\n\n").find(|paragraph| paragraph.starts_with(beginning)).unwrap();

    let is_subject = |code: &&str| code.starts_with('$') || code.starts_with("quartermaster.");
    paragraph.split('`').filter(is_subject).map(|subject| subject.replace("<bucket>", BUCKET)).collect()
}

struct Cluster {
    members: Vec<Member>,
    site: Site,
    control: Broker,
    _dir: TempDir,
}

impl Cluster {
    /// Two instances that are not started yet.
    fn new(publish: &Value, may_respond: bool) -> Self {
        let users = format!(
            r#"authorization {{ users: [
                {{ user: admin, password: admin }}
                {{ user: instance, password: secret1, permissions: {{ publish: {publish},
                   allow_responses: {may_respond}, subscribe: ["$SRV.>", "quartermaster.>", "_INBOX.>"] }} }}
            ] }}"#
        );
        let control = BrokerOptions::new().jetstream().extra(&users).start();

        let yaml = format!(
            "cluster: {{mode: shared, connection: control}}\n\
             control: {{server: '{}', user: instance, password: secret1}}",
            control.url()
        );
        let site = Site::new();
        let dir = tempfile::tempdir().unwrap();
        Self { members: members(&site, &dir, 2, &yaml), site, control, _dir: dir }
    }

    async fn view_is_partial(&mut self) {
        eventually_within(PATIENCE, "the verdict is neither good nor bad", || {
            let health_summary = self.members[0].process().status()["verdict"].take();
            health_summary["is_good"] == false
                && health_summary["is_bad"] == false
                && health_summary["headline"]
                    .to_string()
                    .contains("does not include the servers handled by p2.example.net")
                && health_summary["advice"].to_string().contains("cannot query the other instances")
        })
        .await;
    }

    async fn share_a_batch(&mut self) {
        share(&mut self.members).await;

        let fleet = self.site.servers("web", 20, |_| ()).await;
        fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
        assert_eq!(shares(&fleet).len(), 2);
    }
}

#[tokio::test]
async fn documented_permissions_suffice() {
    let mut publish = vec!["quartermaster.audit".to_owned()];
    publish.extend(documented("docs/clusters.md", "| for | subjects |"));
    publish.extend(documented("docs/clusters.md", "The web UI of an instance"));
    let mut cluster = Cluster::new(&json!(publish), true);
    cluster.share_a_batch().await;

    for member in &mut cluster.members {
        let process = member.process();
        assert_eq!(process.get("/api/v1/hosts").unwrap().0, 200);
        assert_eq!(process.get("/api/v1/hosts/nobody.example.net").unwrap().0, 404);
        eventually_within(PATIENCE, "the other instance answers", || {
            let status = process.status();
            let is_complete = !status["warnings"].to_string().contains("may be missing");
            is_complete && status["others"][0].is_object() && status["warnings"] == status["advice"]
        })
        .await;
        assert!(!process.log().to_lowercase().contains("violation"), "{}", process.log());
    }
}

#[tokio::test]
async fn released_permissions_only_get_advice() {
    let mut cluster = Cluster::new(&json!(RELEASED), true);
    cluster.share_a_batch().await;

    let status = cluster.members[0].process().status();
    assert!(status["advice"].to_string().contains("cannot query the other instances"), "{status}");
    assert_eq!(status["warnings"], status["advice"]);
    cluster.view_is_partial().await;
}

#[tokio::test]
async fn refused_query_is_not_silence() {
    let mut cluster = Cluster::new(&json!([&RELEASED[..], &["quartermaster.ping"]].concat()), true);
    share(&mut cluster.members).await;

    cluster.view_is_partial().await;
}

/// This is the subject that 0152f7e9 uses, so sites may have allowed it instead.
#[tokio::test]
async fn consumer_without_a_suffix_suffices() {
    let publish =
        RELEASED.map(|subject| subject.replace("KV_QUARTERMASTER_CLAIMS.>", "KV_QUARTERMASTER_CLAIMS"));

    Cluster::new(&json!(publish), true).share_a_batch().await;
}

/// With flow control, the broker would wait for a reply after 2 MB at most.
#[tokio::test]
async fn watch_needs_no_replies() {
    let mut cluster = Cluster::new(&json!(documented("docs/clusters.md", "| for | subjects |")), false);
    cluster.members[0].start();
    let is_ready = || cluster.members[0].readiness().is_some_and(|(ready, _)| ready);
    eventually_within(PATIENCE, "the bucket exists", is_ready).await;

    let login = ConnectOptions::with_user_and_password("admin".into(), "admin".into());
    let admin = login.connect(cluster.control.url()).await.unwrap();
    let bucket = jetstream::new(admin).get_key_value(BUCKET).await.unwrap();
    for number in 0..60 {
        bucket.put(format!("filler.{number}"), vec![b'x'; 100_000].into()).await.unwrap();
    }

    cluster.members[1].start();
    wait_until_sharing(&mut cluster.members).await;
}
