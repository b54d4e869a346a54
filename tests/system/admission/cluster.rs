//! Tests admission on several instances, whose bucket running servers can write to.

use async_nats::jetstream::kv::Store;
use aws_lc_rs::{hmac, pbkdf2};
use futures::TryStreamExt as _;
use serde_json::{Value, json};

use super::single::{is_pending, secret_of, showing};
use crate::cluster::shared::{share, site};
use crate::cluster::site::{Member, members};
use crate::control::site::client;
use crate::fleet::canary::{FLEET_LOGIN, FLEET_PATIENCE};
use crate::support::eventually;
use crate::support::site::{PATIENCE, Site};

const BUCKET: &str = "QUARTERMASTER_FLEET";

async fn cluster() -> (Site, tempfile::TempDir, Vec<Member>) {
    let (site, dir) = site();
    std::fs::write(dir.path().join("key"), "only the instances know this").unwrap();
    let yaml = format!(
        "cluster: {{mode: shared}}\nstate_dir: OWN.state\n{FLEET_LOGIN}\nadmission: {{new: invited, key_file: key}}"
    );
    let mut members = members(&site, &dir, 2, &yaml);
    share(&mut members).await;
    (site, dir, members)
}

pub async fn bucket(site: &Site) -> Option<Store> {
    async_nats::jetstream::new(client(site).await).get_key_value(BUCKET).await.ok()
}

async fn becomes(site: &Site, key: &str, expected: &[u8]) {
    let wait = async {
        loop {
            if let Some(bucket) = bucket(site).await
                && bucket.get(key).await.ok().flatten().as_deref() == Some(expected)
            {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(PATIENCE, wait).await.unwrap_or_else(|_| panic!("{key} was not written back"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn what_servers_do_to_the_bucket_is_undone() {
    let (site, _dir, mut members) = cluster().await;
    let invited =
        members[0].command(&["invite", "web*", "--json"]).await.json()["answers"][0]["invited"].take();
    let secret = secret_of(invited["file"].as_str().unwrap());
    let digest = quartermaster_proto::choria::attestation::InvitationDigest::of(&secret);
    let (binding, invitation) =
        ("admission.name.web1.example.net", &format!("admission.invitation.{}", digest.as_str()));
    let store = bucket(&site).await.unwrap();
    let get = async |key: &str| store.get(key).await.unwrap().unwrap();
    let unused = get(invitation).await;
    let own = site.servers("web", 1, showing(1, Some(&secret))).await;
    own.wait_until_all_provisioned(FLEET_PATIENCE).await.unwrap();
    // The entry changes once more when the server is confirmed.
    quartermaster_test_support::wait::eventually_equals(true, || async {
        serde_json::from_slice::<Value>(&get(binding).await).unwrap()["entry"]["protection"].is_object()
    })
    .await;
    let (bound, used) = (get(binding).await, get(invitation).await);

    let mut freed: Value = serde_json::from_slice(&bound).unwrap();
    (freed["entry"]["key"], freed["entry"]["version"]) = (Value::Null, json!(i64::MAX));
    for forged in
        [freed.to_string(), r#"{"format":99}"#.to_owned(), String::from_utf8(used.to_vec()).unwrap()]
    {
        store.put(binding, forged.into()).await.unwrap();
        becomes(&site, binding, &bound).await;
    }
    store.put(invitation, unused).await.unwrap();
    becomes(&site, invitation, &used).await;
    store.delete(binding).await.unwrap();
    becomes(&site, binding, &bound).await;
    store.stream.purge().await.unwrap();
    becomes(&site, binding, &bound).await;

    // The copy of any one journal is enough.
    members.iter_mut().for_each(Member::kill);
    async_nats::jetstream::new(client(&site).await).delete_key_value(BUCKET).await.unwrap();
    drop(own);
    members[1].start();
    becomes(&site, binding, &bound).await;
    members[1].becomes("sharing").await;
    eventually("it is counted", || members[1].process().metric("quartermaster_admission_restored_total") > 0)
        .await;

    // A forged record says that web2 was called back.
    let now = quartermaster_common::clock::unix_ms();
    let called = json!({"version": now, "phase": "called", "since": now, "called_back": true});
    bucket(&site).await.unwrap().put("credential.web2.example.net", called.to_string().into()).await.unwrap();
    let process = members[1].process();
    eventually("the record is read", || super::single::host(process, "web2")["state"] == "restarting").await;
    let impostors = site.servers("web", 2, showing(2, Some(&secret))).await;
    is_pending(process, "web1", "has a different host key").await;
    is_pending(process, "web2", "has no uses left").await;
    assert_eq!(impostors.stats().configures, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn machine_is_revoked_despite_newer_entries_slow() {
    let (site, _dir, mut members) = cluster().await;
    let invited =
        members[0].command(&["invite", "web*", "--uses=2", "--json"]).await.json()["answers"][0]["invited"]
            .take();
    let secret = secret_of(invited["file"].as_str().unwrap());
    let own = site.servers("web", 1, showing(1, Some(&secret))).await;
    own.wait_until_all_provisioned(FLEET_PATIENCE).await.unwrap();
    for member in &mut members {
        eventually("it serves", || super::single::host(member.process(), "web1")["state"] == "serving").await;
    }

    let mut key = [0; 32];
    let rounds = 100_000.try_into().unwrap();
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        rounds,
        b"quartermaster admission",
        b"only the instances know this",
        &mut key,
    );
    let store = bucket(&site).await.unwrap();
    let version = i64::MAX / 2;

    for (kind, command, result) in [
        ("admission.name.", &["remove", "web1.example.net"][..], "stolen"),
        ("admission.key.", &["remove", "web1.example.net", "--revoke"], r#""is_revoked":true"#),
        ("admission.invitation.", &["uninvite", "--all"], r#""is_cancelled":true"#),
    ] {
        let mut names: Vec<String> = store.keys().await.unwrap().try_collect().await.unwrap();
        names.retain(|name| name.starts_with(kind));
        let [name] = names.try_into().unwrap();
        let entry = json!({"version": version, "format": 99});
        let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), format!("{name}\n{entry}").as_bytes());
        store.put(&name, json!({"entry": entry, "mac": hex::encode(mac)}).to_string().into()).await.unwrap();

        let ran = members[0].command(&[command, &["--reason", "stolen"]].concat()).await;

        assert_eq!(ran.code, Some(0), "{ran:?}");
        let stored: Value = serde_json::from_slice(&store.get(&name).await.unwrap().unwrap()).unwrap();
        assert!(stored["entry"]["version"].as_i64().unwrap() > version, "{stored}");
        assert!(stored.to_string().contains(result), "{stored}");
    }
}
