//! Tests items that modules contribute to collections, and files filled from collections.

use quartermaster_mesh_proto::key;
use serde_json::json;

use crate::support::{Site, eventually, eventually_equals};

/// The items of a machine: key and text.
async fn items(site: &Site) -> Vec<(String, String)> {
    let found = site.connection.entries(key::COLLECT, "web1.").await;
    let text = |value: &str| serde_json::from_str::<serde_json::Value>(value).unwrap()["text"].clone();
    found.iter().map(|(key, value)| (key.clone(), text(value).as_str().unwrap().to_owned())).collect()
}

/// An item is stored under its escaped key, follows its values, and is removed with its plan.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn item_follows_its_values_and_plan() {
    let site = Site::running(&["web1"], 1).await;
    site.config("web1", "forge", "home", "\"/one\"").await;
    let module = site.web1().module("forge").file("a", "${config:missing}");
    site.assign(&module.clone().item("shell:zsh:normal", "export FORGE=${config:home}\n")).await;
    let key = "web1.shell=3Azsh=3Anormal.forge".to_owned();
    // Even while the module's files are waiting.
    let one = vec![(key.clone(), "export FORGE=/one\n".to_owned())];
    eventually_equals(one, || items(&site)).await;
    site.says("web1", "forge", "waiting config missing no-entry").await;
    let stored: serde_json::Value =
        serde_json::from_slice(&site.connection.get(key::COLLECT, &key).await.unwrap()).unwrap();
    let expected = json!({
        "node": "web1", "collection": "shell:zsh:normal", "contributor": "forge", "text": "export FORGE=/one\n",
    });
    assert_eq!(stored, expected);
    site.config("web1", "forge", "home", "\"/two\"").await;
    eventually_equals(vec![(key, "export FORGE=/two\n".to_owned())], || items(&site)).await;
    site.assign(&module).await;
    eventually_equals(vec![], || items(&site)).await;
}

/// An item that uses a secret, consumers or a collection fails its module: no item is stored and no file
/// written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn item_cannot_use_secrets_consumers_or_collections() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/secret/pw", b"t30-secret");
    for (name, text) in [
        ("secret", "${secret:pw}"),
        ("consumers", "${consumers:p}"),
        ("collected", "${collected:c}"),
        ("old", "${shell:c}"),
    ] {
        let module = site
            .web1()
            .module(name)
            .file(name, "x")
            .item("c", "fine")
            .item("d", text)
            .secret("pw")
            .provides("p")
            .collects("c", "#");
        site.assign(&module).await;
        let said = site.is("web1", name, "failed").await;
        assert!(said.contains("item-2.tpl`, line 1: "), "{said}");
    }
    assert_eq!(items(&site).await, vec![]);
    assert!(site.web1().files().is_empty());
    site.check_secrets();
}

/// Contributions are sorted by module name. Each begins with a comment in the collection's syntax and ends
/// with a line feed. The old names refer to the same collections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collection_is_ordered_by_contributor() {
    let site = Site::running(&["web1"], 1).await;
    let all = ["shell:zsh:normal", "environment:posix", "contribution:node-hotkeys:trigger"];
    for (name, text) in [("zeta", "z=1\n"), ("alpha", "a=1"), ("b.eta", "b=1\nb=2\n")] {
        let module =
            all.iter().fold(site.web1().module(name), |module, collection| module.item(collection, text));
        site.assign(&module).await;
    }
    let expected = "# alpha\na=1\n# b.eta\nb=1\nb=2\n# zeta\nz=1\n";
    let collector = all.iter().fold(site.web1().module("collector"), |module, collection| {
        let old = collection.replacen("collected:", "", 1);
        module
            .file(&collection.replace(':', "-"), &format!("${{collected:{collection}}}|${{{old}}}"))
            .collects(collection, "#")
    });
    site.assign(&collector).await;
    for collection in all {
        site.web1().holds(&collection.replace(':', "-"), &format!("{expected}|{expected}")).await;
    }
}

/// A collection without a name fails. An empty one is filled as empty, and updated whenever an item is added
/// or removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collector_follows_recorded_items() {
    let site = Site::running(&["web1"], 1).await;
    for (name, text) in [("unnamed", "${collected:c}"), ("old", "${shell:c}")] {
        site.assign(&site.web1().module(name).file(name, text)).await;
        let said = site.is("web1", name, "failed").await;
        assert!(said.contains("the module's plan does not list this collection"), "{said}");
    }
    site.assign(&site.web1().module("collector").file("c", "<${collected:c}>").collects("c", "#")).await;
    site.web1().holds("c", "<>").await;
    let item = json!({"node": "web1", "collection": "c", "contributor": "hand", "text": "by hand\n"});
    site.connection.put(key::COLLECT, "web1.c.hand", item.to_string()).await;
    site.web1().holds("c", "<# hand\nby hand\n>").await;
    site.assign(&site.web1().module("forge").item("c", "of forge")).await;
    site.web1().holds("c", "<# forge\nof forge\n# hand\nby hand\n>").await;
    site.unassign("web1", "forge").await;
    site.web1().holds("c", "<# hand\nby hand\n>").await;
}

/// A bucket that is missing or not completely read doesn't count as empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collection_waits_for_its_bucket() {
    let mut site = Site::running(&["web1"], 1).await;
    site.assign(&site.web1().module("forge").item("c", "of forge")).await;
    site.assign(&site.web1().module("collector").file("c", "<${collected:c}>").collects("c", "#")).await;
    site.web1().holds("c", "<# forge\nof forge\n>").await;
    // Its knowledge about the bucket survives a restart once it is on disk.
    let seen = site.web1().state().join("seen.json");
    eventually("it remembers the bucket", || {
        std::fs::read_to_string(&seen).ok()?.contains(key::COLLECT).then_some(())
    })
    .await;
    let root = site.web1().root().to_owned();
    let watched = std::thread::spawn(move || {
        // Record all states of the file while the client is repeatedly restarted without the bucket.
        let end = std::time::Instant::now() + std::time::Duration::from_secs(4);
        let mut seen = std::collections::BTreeSet::new();
        while std::time::Instant::now() < end {
            seen.insert(std::fs::read_to_string(root.join("c")).unwrap_or_default());
        }
        seen
    });
    site.web1_mut().client = None;
    site.connection.delete_bucket(key::COLLECT).await;
    site.web1_mut().start_client();
    site.says("web1", "collector", "waiting collected c no-bucket").await;
    site.connection.make_bucket(key::COLLECT).await;
    // Either the new item is seen first, or that the bucket is a new one.
    eventually_equals(true, || async {
        let is_held = site.web1().log().contains("a bucket on the broker was lost or restored");
        is_held || site.said("web1", "collector").await.starts_with("applied")
    })
    .await;
    let seen = watched.join().unwrap();
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["<# forge\nof forge\n>"]);
}

/// A new client can't tell which items a lost bucket had, so it doesn't fill a file with fewer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collector_keeps_its_file_after_a_loss_and_a_restart() {
    let mut site = Site::running(&["web1"], 1).await;
    site.assign(&site.web1().module("port").item("rules", "allow ${config:number}\n")).await;
    site.assign(&site.web1().module("wall").file("rules", "${collected:rules}").collects("rules", "#")).await;
    for number in ["1", "2", "3"] {
        site.config("web1", "port", "number", number).await;
        site.web1().holds("rules", &format!("# port\nallow {number}\n")).await;
    }

    site.connection.delete_bucket(key::COLLECT).await;
    site.connection.make_bucket(key::COLLECT).await;
    site.web1_mut().restart_client();

    site.says("web1", "wall", "waiting collected rules not-loaded").await;
    site.web1().holds("rules", "# port\nallow 3\n").await;
}
