//! The figures of `bench-mesh`, as a table or as JSON.
//!
//! It measures the current build, and optionally a baseline, with a number of machines. The *growth* of a
//! figure compares two such numbers, and so shows how it scales.

use quartermaster_common::cli::{list, table};
use serde_json::{Value, json};

/// The measurement of one build with one number of machines.
#[derive(Debug)]
pub(super) struct MeshRun {
    pub build: &'static str,
    pub machines: u32,
    pub figures: Vec<(String, f64)>,
    /// Why it has ended early.
    pub unfinished: Option<String>,
}

impl MeshRun {
    /// A run counts as interrupted until the measurement says how it has ended.
    pub(super) fn new(build: &'static str, machines: u32) -> Self {
        Self { build, machines, figures: Vec::new(), unfinished: Some("interrupted".to_owned()) }
    }

    pub(super) fn title(&self) -> String {
        format!("{} {}", self.build, self.machines)
    }

    fn figure(&self, what: &str) -> Option<f64> {
        self.figures.iter().find(|(name, _)| name == what).map(|(_, measured)| *measured)
    }

    /// Only runs of the same build are compared.
    fn run_with_fewer_machines<'a>(&self, runs: &'a [Self]) -> Option<&'a Self> {
        runs.iter().find(|run| run.build == self.build && run.machines < self.machines)
    }

    /// How many times larger a figure is than in the run with fewer machines.
    fn growth(&self, runs: &[Self], what: &str) -> Option<f64> {
        let factor = self.figure(what)? / self.run_with_fewer_machines(runs)?.figure(what)?;
        factor.is_finite().then_some(factor)
    }
}

/// One object for each figure.
pub(super) fn as_json(runs: &[MeshRun]) -> String {
    let mut rows = Vec::new();
    for run in runs {
        rows.extend(run.figures.iter().map(|(what, measured)| {
            json!({
                "what": what,
                "measured": measured,
                "build": run.build,
                "machines": run.machines,
                "growth": run.growth(runs, what),
                "unfinished": run.unfinished,
            })
        }));
    }
    format!("{}\n", Value::from(rows))
}

pub(super) fn as_table(runs: &[MeshRun]) -> String {
    let mut titles = vec!["what".to_owned()];
    for run in runs {
        titles.push(if runs.len() == 1 { "measured".to_owned() } else { run.title() });
        titles.extend(run.run_with_fewer_machines(runs).map(|_| "growth".to_owned()));
    }
    let mut figures = table(&titles.iter().map(String::as_str).collect::<Vec<_>>());

    let mut shown = std::collections::BTreeSet::new();
    for (what, _) in runs.iter().flat_map(|run| &run.figures) {
        if !shown.insert(what) {
            continue;
        }
        let mut row = vec![what.clone()];
        for run in runs {
            row.push(cell(run.figure(what)));
            row.extend(run.run_with_fewer_machines(runs).map(|_| cell(run.growth(runs, what))));
        }
        figures.add_row(row);
    }

    let mut parts = vec![list(figures)];
    for run in runs {
        parts.extend(run.unfinished.iter().map(|why| format!("{} did not finish: {why}\n", run.title())));
    }
    parts.concat()
}

pub(super) fn cell(figure: Option<f64>) -> String {
    match figure {
        Some(small) if small < 1.0 => format!("{small:.2}"),
        Some(figure) => format!("{figure:.1}"),
        None => "-".to_owned(),
    }
}
