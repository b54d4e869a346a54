//! The keys of the YAML file and of choria.cfg.

use std::collections::BTreeSet;

use quartermaster_test_support::repository;
use regex::Regex;
use serde_json::{Value, json};

use super::facts::{Facts, Part, read};
use super::json::{items, members};
use super::site::CommandFolder;

/// The paths of all keys in the default file, including those in examples.
fn default_keys(site: &CommandFolder) -> BTreeSet<String> {
    let key = Regex::new(r"^( *)#?(- )?([a-zA-Z0-9_]+):(?: |$)").unwrap();
    let (mut parents, mut paths) = (Vec::<(usize, String)>::new(), BTreeSet::new());
    for found in
        site.stdout("quartermaster check --print-default").lines().filter_map(|line| key.captures(line))
    {
        let indent = found[1].len() + found.get(2).map_or(0, |dash| dash.len());
        parents.retain(|(outer, _)| *outer < indent);
        let path = parents
            .last()
            .map_or_else(|| found[3].to_owned(), |(_, parent)| format!("{parent}.{}", &found[3]));
        paths.insert(path.clone());
        parents.push((indent, path));
    }
    paths
}

/// True unless `check` reports the key or one of its parents as unknown.
fn is_known(site: &CommandFolder, path: &str) -> bool {
    let path = path.replace("NAME", "p");
    let document = path.rsplit('.').fold(Value::Null, |inner, name| match name {
        "before" | "after" if !inner.is_null() => json!({name: [inner]}),
        _ => json!({name: inner}),
    });
    site.write("probe.yaml", &document.to_string());
    site.write(
        "probe.cfg",
        &format!("identity = a.example.net\nplugin.choria.middleware_hosts = {}\n", site.broker),
    );
    let report = site.json("quartermaster check --config probe.yaml --choria-config probe.cfg");
    let is_unknown =
        |fault: &&Value| fault["what"].as_str().is_some_and(|what| what.starts_with("unknown key"));
    !items(&report["faults"])
        .filter(is_unknown)
        .filter_map(|fault| fault["key"].as_str()?.rsplit('.').next())
        .any(|key| path.split('.').any(|name| name == key))
}

#[test]
fn yaml_keys_hold() {
    let (site, mut facts) = (CommandFolder::new(), Facts::of(Part::YamlKeys));
    for unknown in ["nothing", "nothing.at_all", "providers.NAME.compat.nothing", "steps.before.nothing"] {
        assert!(!is_known(&site, unknown), "{unknown}");
    }
    for key in default_keys(&site) {
        facts.note("config-keys", key);
    }
    for hidden in facts.wanted().into_iter().filter(|key| is_known(&site, key)) {
        facts.note("config-keys", hidden);
    }
    facts.compare();
}

/// Starts an instance with the network's YAML file, these variables and this choria.cfg. Returns what `config` shows.
pub fn active_configuration(site: &CommandFolder, variables: &str, choria: &str, login: &str) -> Value {
    site.write("active.cfg", choria);
    site.start(&format!(
        "{variables} quartermaster run --config net/plain/provisioner.yaml --choria-config active.cfg"
    ));
    let config = format!("quartermaster config --server nats://{} {login}", site.broker);
    site.wait("the instance answers", || site.succeeds(&config));
    site.json(&config)["answers"][0]["config"].take()
}

/// A key is read if `check` objects to its value, or a running instance shows it. Unknown keys are ignored silently.
#[test]
fn choria_keys_hold() {
    let (site, mut facts) = (CommandFolder::new(), Facts::of(Part::ChoriaKeys));
    site.prepare("");
    let documented = Regex::new(r"`(plugin\.[a-z]+\.[a-z_.]+[a-z])`").unwrap();
    let reference = read(&repository().join("docs/reference/configuration.md"));
    let mut keys: BTreeSet<String> =
        documented.captures_iter(&reference).map(|found| found[1].to_owned()).collect();
    keys.extend(facts.wanted().iter().map(|fact| fact.replace("choria.cfg ", "")));
    keys.insert("plugin.nothing".to_owned());
    // Later lines win, so the network's own settings apply.
    let own = site.read("net/plain/choria.cfg");
    let file = |keys: &BTreeSet<String>| {
        keys.iter().flat_map(|key| [key, " = 1\n"]).chain([&*own]).collect::<String>()
    };

    site.write("all.cfg", &file(&keys));
    let report = site.json("quartermaster check --config net/plain/provisioner.yaml --choria-config all.cfg");
    let objected = items(&report["faults"]).filter_map(|fault| keys.take(fault["key"].as_str()?));
    let mut known: BTreeSet<String> = objected.collect();
    site.start_broker("-c net/nats-server.conf");
    let config = active_configuration(&site, "", &file(&keys), "");
    known.extend(members(&config["choria_config"]).map(|(key, _)| key.clone()));

    // This is a key of the broker's file, which `init` writes.
    let password = "plugin.choria.network.provisioning.client_password";
    let network = CommandFolder::new();
    network.stdout("quartermaster init --broker localhost --names '*.example.net'");
    if network.read("broker/broker.conf").contains(&format!("\n{password} = ")) {
        known.insert(password.to_owned());
    }

    assert!(!known.contains("plugin.nothing"));
    for key in known {
        facts.note("config-keys", format!("choria.cfg {key}"));
    }
    facts.compare();
}
