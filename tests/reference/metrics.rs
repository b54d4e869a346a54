//! Every metric of the programs that have some, as they are registered.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use prometheus::{Registry, TextEncoder};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::NetworkFigures;
use quartermaster_mesh::client::service::NodeMetrics;
use quartermaster_mesh::control::service::ServeMetrics;
use quartermaster_mesh::engine::service::EngineMetrics;
use quartermaster_mesh::vault::service::VaultMetrics;
use quartermaster_providers::provider::{CallEnded, ProviderEvent};
use regex::Regex;

use super::check_page;

const INTRODUCTION: &str = "# Metrics

The provisioner and the mesh export these [Prometheus metrics](../control.md#metrics-and-alerts). Counters start \
at 0 with the process. No label contains a server's name, so the number of series doesn't grow with the fleet.
";

/// The headings: title, beginnings of names and an introduction. A name belongs to the longest beginning.
const GROUPS: [(&str, &[&str], &str); 5] = [
    (
        "Provisioner",
        &["quartermaster_", "process_"],
        "All of the provisioner's metrics have the label `site`, except `quartermaster_build_info`, `process_*` and \
         `choria_election_*`. See also [why attempts end](api.md#why-attempts-end) and \
         [the states of a server](../troubleshooting.md#the-states-of-a-server).",
    ),
    (
        "Provisioner: compatible with Choria Provisioner",
        &["choria_provisioner_"],
        "These have the same names, labels and types as in Choria Provisioner.",
    ),
    (
        "Provisioner: leader election",
        &["choria_election_", "quartermaster_election_"],
        "These require `leader_election`.",
    ),
    (
        "Provisioner: providers",
        &["quartermaster_provider_"],
        "A helper that runs as a provider has `provider=\"helper\"`.",
    ),
    (
        "Mesh",
        &["quartermaster_mesh_", "quartermaster_node_", "quartermaster_engine_", "quartermaster_vault_"],
        "With `--metrics`, `serve` exports `quartermaster_mesh_*`, and `node`, `engine` and `vault` export the \
         metrics named after them.",
    ),
];

/// The heading that a metric belongs to.
fn group(metric: &str) -> usize {
    let fits = |group: &usize| {
        GROUPS[*group].1.iter().filter(|begin| metric.starts_with(**begin)).map(|begin| begin.len()).max()
    };
    (0..GROUPS.len()).max_by_key(fits).unwrap()
}

/// The text of a scrape of each program, with at least one series for every metric.
fn scrapes() -> String {
    let recorder = Recorder::in_election("", "").unwrap();
    let call = CallEnded {
        method: "",
        action: String::new(),
        code: "",
        waited: Duration::ZERO,
        took: Duration::ZERO,
    };
    recorder.provider_sink("").unwrap()(ProviderEvent::Called(call));
    recorder.network_counted("", &NetworkFigures { is_connected: Some(true), ..NetworkFigures::default() });
    let registry = Registry::new();
    NodeMetrics::new().unwrap().register(&registry).unwrap();
    EngineMetrics::new(&registry).unwrap();
    VaultMetrics::new(&registry).unwrap();
    ServeMetrics::new(&registry).unwrap();
    let mut text = String::from_utf8(recorder.render().unwrap()).unwrap();
    TextEncoder::new().encode_utf8(&registry.gather(), &mut text).unwrap();
    text
}

#[test]
fn metrics() {
    let label = Regex::new(r#"([a-z_]+)="([^"]*)""#).unwrap();
    let mut groups: [String; GROUPS.len()] = Default::default();
    let text = scrapes();
    for family in text.split("# HELP ").skip(1) {
        let (head, series) = family.split_once("\n# TYPE ").unwrap();
        let (name, help) = head.split_once(' ').unwrap();
        let (kind, series) = series.split_once('\n').unwrap();
        let kind = kind.rsplit(' ').next().unwrap();
        let mut labels: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for found in label.captures_iter(series) {
            let (_, [name, value]) = found.extract();
            labels.entry(name).or_default().insert(value);
        }
        // Every histogram has `le`.
        labels.retain(|name, _| !["site", "le"].contains(name));
        let names = Vec::from_iter(labels.keys().copied()).join(",");
        let names = if names.is_empty() { names } else { format!("{{{names}}}") };
        let page = &mut groups[group(name)];
        write!(page, "| `{name}{names}` ({kind}) | {help}.").unwrap();
        // Other values depend on the site.
        for (name, values) in labels.iter().filter(|(_, values)| values.len() > 1) {
            let values: Vec<String> = values.iter().map(|value| format!("`{value}`")).collect();
            write!(page, " `{name}`: {}.", values.join(", ")).unwrap();
        }
        page.push_str(" |\n");
    }
    let mut page = INTRODUCTION.to_owned();
    for ((title, _, text), metrics) in GROUPS.iter().zip(groups) {
        assert!(!metrics.is_empty(), "{title}");
        write!(page, "\n## {title}\n\n{text}\n\n| Metric | Description |\n|---|---|\n{metrics}").unwrap();
    }
    check_page("metrics", &page);
}
