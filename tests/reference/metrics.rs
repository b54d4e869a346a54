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

This page describes every Prometheus metric that the provisioner and the mesh export, with its type and labels. \
[Monitor and control provisioning](../control.md#metrics-and-alerts) explains how to scrape the metrics and set up alerts.

Counters start at 0 when the process starts. No label contains the name of a server, so the number of series \
doesn't grow with the fleet.
";

/// The headings: title, beginnings of names and an introduction. A name belongs to the longest beginning.
const GROUPS: [(&str, &[&str], &str); 9] = [
    (
        "Provisioner",
        &["quartermaster_"],
        "All of these metrics except `quartermaster_build_info` have the label `site`. In metric names, a *cycle* \
         is one provisioning attempt, and a *host* is a server. See also [why provisioning attempts \
         end](control.md#why-attempts-end) \
         and [the states of a server](../troubleshooting.md#the-states-of-a-server).",
    ),
    (
        "Provisioner: compatible with Choria Provisioner",
        &["choria_provisioner_"],
        "These metrics have the same names, labels and types as in Choria Provisioner. All have the label `site`.",
    ),
    (
        "Provisioner: leader election",
        &["choria_election_", "quartermaster_election_"],
        "These metrics are only exported by instances that use `leader_election`.",
    ),
    (
        "Provisioner: providers",
        &["quartermaster_provider_"],
        "These metrics are exported for each configured [provider](../providers/writing.md). A helper that runs as \
         a provider has the label \
         `provider=\"helper\"`. All have the label `site`.",
    ),
    ("Provisioner: process", &["process_"], "Resource usage of the provisioner's own process."),
    ("Mesh: all machines", &["quartermaster_mesh_"], "Exported by `quartermaster-mesh serve --metrics`."),
    ("Mesh: client", &["quartermaster_node_"], "Exported by `quartermaster-mesh node --metrics`."),
    ("Mesh: engine", &["quartermaster_engine_"], "Exported by `quartermaster-mesh engine --metrics`."),
    ("Mesh: vault", &["quartermaster_vault_"], "Exported by `quartermaster-mesh vault --metrics`."),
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
        let page = &mut groups[group(name)];
        write!(page, "\n### `{name}`\n\n{help}.\n\nType: {kind}.").unwrap();
        // Every one has `site`, and every histogram `le`.
        for (name, values) in labels.iter().filter(|(name, _)| !["site", "le"].contains(name)) {
            write!(page, " Label `{name}`").unwrap();
            // Other values depend on the site.
            if values.len() > 1 {
                let values: Vec<String> = values.iter().map(|value| format!("`{value}`")).collect();
                write!(page, ": {}", values.join(", ")).unwrap();
            }
            page.push('.');
        }
        page.push('\n');
    }
    let mut page = INTRODUCTION.to_owned();
    for ((title, _, text), metrics) in GROUPS.iter().zip(groups) {
        assert!(!metrics.is_empty(), "{title}");
        write!(page, "\n## {title}\n\n{text}\n{metrics}").unwrap();
    }
    check_page("metrics", &page);
}
