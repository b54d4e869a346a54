use quartermaster_mesh_proto::engine_socket::FileCode;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::report::Action;

use super::{
    drive::{ModuleDriver, items, put},
    life::FILE,
};
use crate::broker::bucket::BucketEvent;

fn item_key(contributor: &str) -> String {
    key::collect_key("web1", "shell:zsh", contributor).unwrap()
}

/// An item of another module.
fn item(contributor: &str, text: &str) -> BucketEvent {
    let text = serde_json::to_string(text).unwrap();
    let item =
        format!(r#"{{"node":"web1","collection":"shell:zsh","contributor":"{contributor}","text":{text}}}"#);
    put(item_key(contributor), &item)
}

#[tokio::test(start_paused = true)]
async fn a_collector_is_filled_again_whenever_an_item_comes_or_goes() {
    let mut drive = ModuleDriver::without_registry();
    drive.registry(|_| true).await;
    drive.assign(1, &format!(r##"{FILE},"collections":[{{"collection":"shell:zsh","comment":"#"}}]"##)).await;
    drive.archive(&[("a", "${shell:zsh}|${collected:shell:zsh}")]).await;
    assert_eq!(drive.said(), "waiting collected shell:zsh not-loaded", "not empty before it is known");
    drive.news(&items(), BucketEvent::Loaded);
    drive.settle().await;
    assert_eq!(drive.sent()[0].1, "|");
    drive.engine_does(Action::Written).await;
    drive.news(&items(), item("b", "2"));
    drive.news(&items(), item("a", "1\n"));
    drive.settle().await;
    assert_eq!(drive.sent()[0].1, "# a\n1\n# b\n2\n|# a\n1\n# b\n2\n");
    drive.engine_does(Action::Written).await;
    drive.news(&items(), BucketEvent::Deleted(item_key("b")));
    drive.settle().await;
    assert_eq!(drive.sent()[0].1, "# a\n1\n|# a\n1\n");
}

#[tokio::test(start_paused = true)]
async fn an_item_is_recorded_when_its_own_values_are_there() {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, &format!(r#"{FILE},"items":[{{"collection":"c","template":"i"}}]"#)).await;
    drive.archive(&[("a", "${config:file}"), ("i", "x=${config:item}")]).await;
    drive.no_config("file").await;
    drive.config("item", "1").await;
    drive.settle().await;
    assert_eq!(drive.items()["c"], "x=1", "whatever the files wait for");
    drive.config("item", "2").await;
    drive.settle().await;
    assert_eq!(drive.items()["c"], "x=2");
    drive.no_config("item").await;
    drive.settle().await;
    assert_eq!(drive.items()["c"], "x=2", "left as it is while a value is missing");
}

#[tokio::test(start_paused = true)]
async fn an_item_that_names_a_secret_fails_the_module_and_nothing_is_recorded() {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, &format!(r#"{FILE},"items":[{{"collection":"c","template":"i"}}]"#)).await;
    drive.archive(&[("a", "x"), ("i", "fine")]).await;
    drive.settle().await;
    drive.engine_does(Action::Written).await;
    assert_eq!(drive.items().len(), 1);
    drive.other_archive();
    let secrets = r#""secrets":[{"name":"pw"}]"#;
    drive.assign(2, &format!(r#"{FILE},{secrets},"items":[{{"collection":"c","template":"i"}}]"#)).await;
    let writes = drive.writes.len();
    drive.archive(&[("a", "x"), ("i", "${secret:pw}")]).await;
    drive.settle().await;
    assert_eq!(
        drive.said(),
        "failed template `i`, line 1: secret pw: a collection item cannot contain secrets, because it is stored in a bucket on the broker"
    );
    assert_eq!(drive.items()["c"], "fine", "an invalid plan changes nothing for other modules");
    assert_eq!(drive.writes.len(), writes);
}

#[tokio::test(start_paused = true)]
async fn item_waits_until_its_files_are_accepted() {
    let file = r#""files":[{"path":"/a","template":"a","owner-at-runtime":"owned","validate":["valid"]}]"#;
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, &format!(r#"{file},"items":[{{"collection":"c","template":"i"}}]"#)).await;
    drive.archive(&[("a", "${config:port}${config:other}"), ("i", "${config:port}")]).await;
    drive.config("port", "1").await;
    drive.settle().await;
    assert!(drive.items().is_empty(), "the files may still be refused");

    drive.config("other", "0").await;
    drive.settle().await;
    drive.engine_does(Action::Written).await;
    assert_eq!(drive.items()["c"], "1");

    drive.config("port", "2").await;
    drive.settle().await;
    drive.engine_refuses_file(FileCode::Other, "not valid").await;
    assert_eq!(drive.items()["c"], "1");
}

#[tokio::test(start_paused = true)]
async fn own_item_is_in_the_first_write() {
    let mut drive = ModuleDriver::new().await;
    let lists =
        r##""items":[{"collection":"c","template":"i"}],"collections":[{"collection":"c","comment":"#"}]"##;
    drive.assign(1, &format!("{FILE},{lists}")).await;
    drive.archive(&[("a", "${collected:c}"), ("i", "own")]).await;
    drive.settle().await;

    assert_eq!(drive.sent()[0].1, "# forge\nown\n");
    assert!(drive.items().is_empty());
}
