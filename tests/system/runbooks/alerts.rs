//! Reads the metric behind an alert. Drills last seconds, so rates and waits are left to the tests with promtool.

use regex::Regex;

use crate::support::site::Process;

const RULES: &str = include_str!("../../../monitoring/alerts.yaml");

/// The name, without its prefix, and the expression of each alert of the provisioner.
fn rules() -> impl Iterator<Item = (&'static str, &'static str)> {
    let rules = RULES.split("- alert: Quartermaster").skip(1).filter(|rule| !rule.starts_with("Mesh"));
    rules.map(|rule| (rule.lines().next().unwrap(), rule.split('\'').nth(1).unwrap()))
}

pub fn names() -> impl Iterator<Item = &'static str> {
    rules().map(|(name, _)| name)
}

/// The first metric in the expression of an alert.
pub struct AlertMetric {
    expression: &'static str,
    name: String,
    label: Option<Regex>,
    excludes_label: bool,
}

impl AlertMetric {
    pub fn of(alert: &str) -> Self {
        let (_, expression) = rules().find(|(name, _)| *name == alert).unwrap();
        let selector = Regex::new(r#"((?:quartermaster|choria)_[a-z_]+)(?:\{([a-z]+)(=~|!~|=)"([^"]+)")?"#);
        let found = selector.unwrap().captures(expression).unwrap();

        let label = found.get(2).map(|label| format!(r#"{}="({})""#, label.as_str(), &found[4]));
        Self {
            expression,
            name: found[1].to_owned(),
            label: label.map(|label| Regex::new(&label).unwrap()),
            excludes_label: found.get(3).is_some_and(|operator| operator.as_str() == "!~"),
        }
    }

    /// A counter doesn't fall when its cause is gone.
    pub fn is_counter(&self) -> bool {
        self.expression.contains(&format!("rate({}", self.name))
            || self.expression.contains(&format!("increase({}", self.name))
    }

    pub fn shows_fault(&self, process: &Process) -> bool {
        let series = process.series();
        let selected = series.iter().filter(|line| self.selects(line));
        let mut values = selected.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());

        let comparison = self.expression.split(' ').skip_while(|word| !["==", "<", ">"].contains(word));
        match comparison.collect::<Vec<_>>()[..] {
            ["==", "0", ..] => values.any(|value| value <= 0.0),
            ["<", days, "*", "86400"] => values.any(|value| value < days.parse::<f64>().unwrap() * 86_400.0),
            _ => values.any(|value| value > 0.0),
        }
    }

    fn selects(&self, series: &str) -> bool {
        let has_name = series.split(['{', ' ']).next() == Some(&self.name);
        has_name && self.label.as_ref().is_none_or(|label| label.is_match(series) != self.excludes_label)
    }
}
