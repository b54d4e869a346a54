//! Checks that configuration files mean the same as in the Choria Provisioner: `vectors/` contains the
//! results of its Go libraries.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::Path;

use quartermaster_common::config::setting::SettingType as _;
use quartermaster_common::config::yaml;
use quartermaster_common::section;
use quartermaster_common::shell::split;
use serde_json::{Value as Json, json};

use super::choria_cfg;
use crate::environment::{MachineNames, SystemContext};

fn cases(text: &str) -> Vec<Json> {
    let cases: Vec<Json> = serde_json::from_str(text).unwrap();
    assert!(cases.len() >= 50);
    cases
}

section! {
    /// Some keys with the types of the Go struct.
    #[derive(Debug)]
    pub struct GoConfig {
        /// A number.
        workers: i64 = 0;
        /// Text; the Choria Provisioner parses the duration later.
        interval: String = String::new();
        /// Text.
        site: String = String::new();
        /// A boolean.
        choria_insecure: bool = false;
        /// A number.
        monitor_port: i64 = 0;
        /// A list.
        cert_deny_list: Option<Vec<String>> = None;
        /// A map.
        features: GoFeatures = GoFeatures::default();
    }
}

section! {
    #[derive(Debug)]
    pub struct GoFeatures {
        /// A boolean.
        pki: bool = false;
        /// A boolean.
        jwt: bool = false;
    }
}

/// Parses the configuration or returns the first error.
fn read(text: &str) -> Result<GoConfig, String> {
    let mut faults = crate::config::schema::faults(Path::new(""), Path::new(""));
    let document = yaml::parse(text.strip_prefix('\u{feff}').unwrap_or(text)).map_err(|error| error.what)?;
    let config = document.root.and_then(|root| GoConfig::read("", root, &mut faults));
    match (config, faults.errors().next()) {
        (Some(config), None) => Ok(config),
        (_, fault) => Err(fault.map_or_default(|fault| fault.what.clone())),
    }
}

#[test]
fn yaml_files_mean_the_same_as_in_the_choria_provisioner() {
    for case in cases(include_str!("vectors/yaml.json")) {
        let text = case["case"].as_str().unwrap();
        let config = read(text).unwrap_or_else(|error| panic!("{text:?}: {error}"));
        assert_eq!(config.show(), case["config"], "{text:?}");
    }
}

#[test]
fn types_that_the_choria_provisioner_refuses_are_refused() {
    for case in cases(include_str!("vectors/yaml_refused.json")) {
        let text = case.as_str().unwrap();
        assert!(read(text).is_err(), "{text:?}");
    }
}

#[test]
fn helper_lines_are_split_alike() {
    for case in cases(include_str!("vectors/shell.json")) {
        let line = case["line"].as_str().unwrap();
        let ours = split(line).map_or(Json::Null, |words| json!(words));
        assert_eq!(ours, case["words"], "{line:?}");
    }
}

#[test]
fn client_files_are_read_alike() {
    let env = BTreeMap::from([("HOME".to_owned(), "/home/prov".to_owned())]);
    let folder = tempfile::tempdir().unwrap();
    let system = SystemContext {
        env: &env,
        names: &MachineNames,
        cwd: folder.path().to_owned(),
        is_root: true,
        cpus: NonZeroUsize::MIN,
    };
    let file = folder.path().join("c.cfg");
    for case in cases(include_str!("vectors/cfg.json")) {
        let text = case["text"].as_str().unwrap();
        std::fs::write(&file, text).unwrap();
        let mut faults = crate::config::schema::faults(Path::new(""), Path::new(""));
        let cfg = choria_cfg::read(&file, &system, &mut faults).unwrap();
        let mut expected = case["cfg"].as_object().unwrap().clone();
        let lines = choria_cfg::parse_lines(text).filter_map(|line| match line {
            choria_cfg::CfgLine::Item { key, value, .. } => Some((key, value)),
            choria_cfg::CfgLine::Malformed { .. } => None,
        });
        let ours: BTreeMap<&str, &str> = lines.collect();
        for (key, value) in expected.remove("raw").unwrap().as_object().unwrap() {
            assert_eq!(ours.get(key.as_str()).copied(), value.as_str(), "{key} in {text:?}");
        }
        let seconds =
            cfg.duration("plugin.choria.network.connect_timeout").map_or(2.0, |limit| limit.as_secs_f64());
        let hosts = "plugin.choria.middleware_hosts";
        let ours = json!({
            "identity": cfg.text("identity"),
            "ttl": cfg.int("ttl").unwrap_or(60),
            "disc": cfg.int("discovery_timeout").unwrap_or(2),
            "provider": cfg.text("plugin.security.provider").unwrap_or("puppet"),
            "hosts": faults.is_set(hosts).then(|| cfg.list(hosts)),
            "srv": cfg.boolean("plugin.choria.use_srv").unwrap_or(true),
            "domain": cfg.text("plugin.choria.srv_domain").unwrap_or_default(),
            "cert": cfg.text("plugin.security.file.certificate").unwrap_or_default(),
            "user": cfg.text("plugin.nats.user").unwrap_or_default(),
        });
        let timeout = expected.remove("timeout").unwrap().as_f64().unwrap() / 1e9;
        assert!((timeout - seconds).abs() < 1e-6, "{text:?}: {seconds}");
        assert_eq!(ours, Json::Object(expected), "{text:?}");
    }
}
