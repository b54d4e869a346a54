//! The default of `merge` differs between releases, so commands point out a YAML file that relies on it.

use serde_json::json;

use crate::support::Team;

#[tokio::test]
async fn unstated_merge_is_warned_about() {
    let mut team = Team::init(1, "").await;
    team.start_brokers();
    team.logged("broker1", "Server is ready").await;

    let files = [
        ("/etc/unstated", json!({"format": "yaml"})),
        ("/etc/quiet-path", json!({"format": "yaml", "merge": "path"})),
        ("/etc/quiet-replace", json!({"format": "yaml", "merge": "replace"})),
        ("/etc/quiet-json", json!({"format": "json"})),
    ];
    let files = files.map(
        |(path, managed)| json!({"path": path, "template": "t", "owner-at-runtime": "managed", "managed": managed}),
    );
    team.write("site/modules/app/module.json", json!({"files": files}).to_string());
    team.write("site/modules/app/templates/t", "{\"a\": 1}\n");
    team.write("site/mesh.yaml", "assignments:\n  web1: [app]\n  web2: [app]\n");
    team.sh("cp site/modules/app/module.json alone.json");

    let assign = "assign web3 app --module alone.json --templates site/modules/app/templates";
    for line in ["check site/modules", "check alone.json", "diff site", "apply site", assign] {
        let ran = team.run(line).await;
        let said = ran.out + &ran.err;
        let warnings: Vec<_> = said.lines().filter(|line| line.contains("`merge` is not set")).collect();
        assert_eq!(ran.code, Some(0), "{line}: {said}");
        assert!(matches!(warnings[..], [only] if only.contains("/etc/unstated")), "{line}: {said}");
    }
}
