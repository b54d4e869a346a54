//! `bench --helper rules` in a test network: rules produce the configuration, instead of a helper. Another
//! provisioner has no rules, and gets an example helper that does the same work.

use std::path::PathBuf;

use serde_json::json;

use super::files::{set_key, write_script};
use crate::emulate::NetworkFiles;
use crate::stage::LabError;

pub(super) const NAMES: &str = "*.example.net";
/// What the example helper `issuer.rb` decides, as far as rules can.
const RULES: &str = r#"rules:
  - names: ["*.example.net"]
    action_policies: {rpcutil.policy: "policy default deny\nallow\t*\tping inventory\t*\t*\n"}
    configuration: {registerinterval: 300, plugin.site.role: "${server.facts.role}"}
"#;

/// Replaces the helper of a network of this kind.
pub(super) fn use_rules(network: &NetworkFiles, kind: &str) -> Result<(), LabError> {
    std::fs::write(network.dir.join("rules.yaml"), RULES).map_err(LabError::setup("the rules"))?;
    set_key(&network.config, "helper", &json!(null))?;
    // The helper has signed the certificates. Without it, the provisioner needs the CA.
    if kind == "x509" {
        let certificates = json!({"names": [NAMES], "ca": {"certificate": "ca.pem", "key": "ca.key"}});
        set_key(&network.config, "certificates", &certificates)?;
    }
    set_key(&network.config, "rules", &json!("rules.yaml"))
}

/// Writes the example helper for a network of this kind, and returns its command line.
pub(super) fn example_helper(network: &NetworkFiles, kind: &str) -> Result<PathBuf, LabError> {
    let dir = network.dir.display();
    let (source, arguments) = match kind {
        "x509" => (include_str!("../../../../examples/helpers/python/x509.py"), format!("--ca '{dir}'")),
        "issuer" => {
            let issuer = std::fs::read_to_string(network.dir.join("issuer.public"));
            let issuer = issuer.map_err(LabError::setup("the helper"))?;
            (include_str!("../../../../examples/helpers/ruby/issuer.rb"), format!("--issuer {issuer}"))
        }
        _ => return Ok(network.dir.join("static.sh")),
    };
    let file = network.dir.join("example");
    // The mode stays when the text is replaced.
    write_script(&file, "")?;
    std::fs::write(&file, source).map_err(LabError::setup("the helper"))?;
    Ok(format!("'{}' {arguments} --domain example.net --brokers nats://localhost:4222", file.display())
        .into())
}
