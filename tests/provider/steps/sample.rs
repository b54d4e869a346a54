//! Tests that the example does what its comments say.

use std::fs;

use super::folder::StepsFolder;
use crate::provider::support::sample;

#[test]
fn example_plans_applies_and_undoes() {
    let site = StepsFolder::with_steps(&[]);
    let folder = sample("../steps");
    let (records, provider) = (site.path("records"), folder.join("../providers/python/dns.py"));
    let steps = fs::read_to_string(folder.join("records.yaml")).unwrap();
    let steps = steps.replace("/tmp/records.json", records.to_str().unwrap());
    site.write("steps.yaml", &steps.replace("../providers/python/dns.py", provider.to_str().unwrap()));
    let server = folder.join("server.json");
    let server = server.to_str().unwrap();
    site.run(&["steps", "plan", "steps.yaml", "--server", server]).ended(0).says(&[
        "1. address: dns record_create",
        "name = \"web1\"",
        "name = \"alias-of-${steps.address.fqdn}\"",
        "3. mail: dns record_create, skipped",
    ]);
    site.run(&["steps", "apply", "steps.yaml", "--server", server])
        .ended(0)
        .says(&["skipped mail", "succeeded"]);
    assert!(site.read("records").contains("alias-of-web1.example.test.example.test"));
    site.undo().ended(0);
    assert_eq!(site.read("records"), "{}");
}
