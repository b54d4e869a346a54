//! Values for groups, and values that change together.

use super::*;
use crate::vault::batches::{NewValue, SecretChange, changing_row};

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
    let new = |name: &str| NewValue { name: name.to_owned(), value: secret("new"), staged_in: None };
    let values = vec![new("own/forge/other"), new("own/forge/pw")];
    let change = SecretChange { by: "admin".to_owned(), values, activation: None };
    site.vault().write_row(&changing_row("forge"), &(change, [(); 0]), NOW).unwrap();
    site.set("own/forge/other", "new");

    let site = site.restart();
    let request =
        GetRequest { name: "own/forge/pw".parse().unwrap(), key: site.key.public(), revision: 0, nonce: 0 };
    let answer = site.runtime.block_on(site.service.get(requester(&provisioner("web1")), request, NOW));
    assert!(answer.unwrap().is_none());

    site.runtime.block_on(site.service.finish_change("forge")).unwrap();
    assert_eq!(site.get("web1", "own/forge/pw").unwrap().0, "new");
}
