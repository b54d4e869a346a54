//! Values for groups, and values that change together.

use quartermaster_mesh_proto::revision::SecretBatchId;

use super::*;

#[test]
fn only_members_get_a_group_value() {
    let site = OfflineVault::new();
    let set_groups = |groups: Vec<String>| {
        site.vault().assignments.set_groups(("web1".to_owned(), "forge".to_owned()), Some(groups));
    };
    set_groups(vec!["@prod".to_owned()]);
    site.set("own/forge/pw", "all");
    let version = site.set("own/forge/pw/@prod", "prod");

    assert_eq!(site.get("web1", "own/forge/pw").unwrap().0, "prod");
    assert_eq!(site.get("web2", "own/forge/pw").unwrap().0, "all");
    assert!(site.get("web2", "own/forge/pw/@prod").is_err());

    // The client would take a lower version for that of a restored store.
    set_groups(Vec::new());
    assert_eq!(site.get("web1", "own/forge/pw"), Ok(("all".to_owned(), version)));
}

#[test]
fn interrupted_change_is_hidden_then_finished() {
    let site = OfflineVault::new();
    site.set("own/forge/pw", "old");
    site.set("own/forge/other", "new");

    // The row of format 3, with "new" in base64.
    let new = |name: &str| format!(r#"{{"name":"own/forge/{name}","value":"bmV3","staged_in":null}}"#);
    let row = format!(r#"[{{"by":"admin","values":[{},{}],"activation":null}},[]]"#, new("other"), new("pw"));
    site.vault().store.put("changing/forge", &secret(&row), NOW, &[]).unwrap();

    let site = site.restart();
    let request =
        GetRequest { name: "own/forge/pw".parse().unwrap(), key: site.key.public(), revision: 0, nonce: 0 };
    let answer = site.runtime.block_on(site.service.get(requester(&provisioner("web1")), request, NOW));
    assert!(answer.unwrap().is_none());

    site.runtime.block_on(site.service.finish_changes()).unwrap();
    assert_eq!(site.get("web1", "own/forge/pw").unwrap().0, "new");
}

#[test]
fn batches_and_staged_values_of_format_3_are_converted() {
    let site = OfflineVault::new();
    site.set("own/forge/pw", "old");
    let put = |row: &str, text: &str| site.vault().store.put(row, &secret(text), NOW, &[]).unwrap();

    let change = put("staged/own/forge/pw", "staged");
    put("staged-in/own/forge/pw", &format!("[{change},7]"));
    put("rollout/own/forge/pw/web1", "7 true");
    let alone = put("staged/own/forge/other", "staged");
    put("prepared/forge", r#"[[9,[{"name":"own/forge/pw","value":"bmV3","staged_in":9}]]]"#);
    let active = r#"{"before":5,"target":7,"is_finishing":false}"#;
    put("batches/forge", &format!(r#"{{"active":{active},"prepared":[9],"applied":[7,5]}}"#));

    // The second start finds nothing left to convert.
    let site = site.restart().restart();
    assert_eq!(site.get("web1", "own/forge/pw").unwrap().0, "staged");
    assert_eq!(site.get("web2", "own/forge/pw").unwrap().0, "old");

    let record = site.vault().module_record("forge").unwrap();
    assert!(record.staged.values().map(|staged| staged.version).eq([alone, 7]));
    assert_eq!(
        (record.active.before, &record.applied),
        (SecretBatchId(5), &vec![SecretBatchId(7), SecretBatchId(5)])
    );
    assert_eq!(record.prepared[0].1[0].value, Some(secret("new")));
    assert!(!site.vault().store.has("prepared/forge"));
}
