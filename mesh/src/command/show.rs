//! `quartermaster-mesh show`: lists the assignments and their state, or the details of one module.

use crate::mesh::{AssignedModule, Selection, modules, needs, registry_faults};
use crate::near::{hint, near};
use quartermaster_proto::mesh::accounts::Account;
use quartermaster_proto::mesh::need::Need;
use quartermaster_proto::mesh::report::Outcome;
use serde_json::{Value, json};

use super::reports::summarize;
use super::site::{SiteArgs, escaped, print_json, run_async};
use quartermaster::cli::out::{Out, say};
use quartermaster::cli::{list, table};
use quartermaster::exit::Exit;

#[derive(Debug, Clone, clap::Args)]
pub struct ShowArgs {
    /// With a machine and a module, everything about the module is shown.
    #[command(flatten)]
    selection: Selection,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn show(place: &SiteArgs, args: &ShowArgs, out: &mut Out) -> Exit {
    run_async(async {
        let (site, bus) = place.connect(&Account::Controller).await?;
        let pin = site.signer()?.public();
        let selection = &args.selection;
        let found = modules(&bus, &pin, selection).await?;
        let registry = registry_faults(&bus, &pin).await?;
        let is_one = selection.node.is_some() && selection.module.is_some();
        if found.is_empty() && selection.node.is_some() {
            // The selected machine or module wasn't found.
            let all = modules(&bus, &pin, &Selection::default()).await?;
            let what = if is_one { "error" } else { "warning" };
            say(&format!("{what}: {}\n", escaped(&unknown(selection, &all))));
        }
        if args.json {
            let needs = needs(&bus, selection).await?;
            let modules: Vec<Value> = found.iter().map(|placed| module(placed, &needs)).collect();
            let registry: Vec<Value> =
                registry.iter().map(|(kind, what)| json!({"kind": kind, "fault": what})).collect();
            print_json(out, &json!({"modules": modules, "registry": registry}));
        } else if let (true, [placed]) = (is_one, found.as_slice()) {
            out.text(&details(placed, &needs(&bus, selection).await?));
        } else if !is_one {
            out.text(&overview(&found));
            for (kind, what) in &registry {
                out.text(&format!("registry: {kind}: {}\n", escaped(what)));
            }
        }
        Ok(if is_one && found.is_empty() { Exit::Failure } else { Exit::Success })
    })
}

/// Returns the message for a selection without assignments. It suggests a similar name, if there is one.
fn unknown(selection: &Selection, all: &[AssignedModule]) -> String {
    let node = selection.node.as_deref().unwrap_or_default();
    let of_node = all.iter().filter(|placed| placed.assignment.node == node);
    let modules: Vec<&str> = of_node.map(|placed| placed.assignment.module.as_str()).collect();
    let (what, like) = match selection.module.as_deref() {
        Some(module) if !modules.is_empty() => {
            (format!("{module} is not assigned to {node}"), near(module, modules))
        }
        _ => {
            let nodes = all.iter().map(|placed| placed.assignment.node.as_str());
            (format!("nothing is assigned to {node}"), near(node, nodes))
        }
    };
    format!("{what}{}", hint(like))
}

fn module(placed: &AssignedModule, needs: &[Need]) -> Value {
    let assignment = &placed.assignment;
    let own: Vec<&Need> = needs
        .iter()
        .filter(|need| need.node == assignment.node && need.module == assignment.module)
        .collect();
    // The assignment as stored in NATS.
    let assigned: Value = serde_json::from_slice(&assignment.encode()).unwrap_or_default();
    let (state, what) = state_of(placed);
    json!({
        "node": assignment.node,
        "module": assignment.module,
        "state": state,
        "what": what,
        "serial": placed.serial,
        "revision": placed.revision,
        "disbelieved": placed.disbelieved,
        "fault": placed.fault(),
        "provisioning": assigned.get("provisioning"),
        "report": placed.report,
        "needs": own,
    })
}

fn overview(found: &[AssignedModule]) -> String {
    let mut table = table(&["machine", "module", "files", "state", "what"]);
    for placed in found {
        let files = placed.assignment.plan().map_or(0, |plan| crate::mesh::paths(plan).len());
        let (state, what) = state_of(placed);
        table.add_row([
            escaped(&placed.assignment.node),
            escaped(&placed.assignment.module),
            files.to_string(),
            state,
            what,
        ]);
    }
    list(table)
}

/// Returns a module's state and the explanation of it.
fn state_of(placed: &AssignedModule) -> (String, String) {
    if let Some(why) = &placed.disbelieved {
        return ("rejected".to_owned(), escaped(why));
    }
    if let Some(fault) = placed.fault() {
        return ("failed".to_owned(), escaped(&fault));
    }
    if placed.assignment.plan().is_none() {
        return ("unplanned".to_owned(), "it has no plan".to_owned());
    }
    match &placed.report {
        None => ("unknown".to_owned(), "no report from its client yet".to_owned()),
        Some(report) if report.revision != placed.revision => {
            let state = report.outcome.as_str();
            (state.to_owned(), format!("revision {}, not yet {}", report.revision, placed.revision))
        }
        Some(report) => (report.outcome.as_str().to_owned(), summarize(report)),
    }
}

fn details(placed: &AssignedModule, needs: &[Need]) -> String {
    let assignment = &placed.assignment;
    let (state, what) = state_of(placed);
    let mut lines = vec![
        format!("{} on {}", escaped(&assignment.module), escaped(&assignment.node)),
        format!("  state      {state}{}", if what.is_empty() { what } else { format!(": {what}") }),
        format!("  serial     {}, revision {}", placed.serial, placed.revision),
    ];
    if let Some(plan) = placed.assignment.plan() {
        lines.push(format!("  templates  {}", escaped(&plan.templates.reference.to_string())));
        lines.push(format!("             {}", plan.templates.digest));
        for path in crate::mesh::paths(plan) {
            lines.push(format!("  file       {}", escaped(path)));
        }
        for (kind, values) in &plan.placement {
            for (name, value) in values {
                lines.push(format!(
                    "  placement  {} {} = {}",
                    kind.name(),
                    escaped(name),
                    escaped(value.get())
                ));
            }
        }
        for entry in &plan.contents.provisions {
            let local = entry.local.as_ref().map_or_else(String::new, |local| format!(".{local}"));
            let from = format!("{}{local} of {}", entry.provision, entry.provider);
            lines.push(format!("  provision  {}, credential {}", escaped(&from), entry.credential.name()));
        }
        for provision in &plan.contents.provides {
            lines.push(format!("  provides   {}", escaped(provision)));
        }
    }
    for need in needs {
        let owner = need.owner.as_deref().map_or_else(|| "nobody".to_owned(), escaped);
        lines.push(format!("  needs      {} {} of {owner}", escaped(&need.kind), escaped(&need.name)));
    }
    if let Some(report) = &placed.report {
        let at = quartermaster::operate::rfc3339(report.at.seconds());
        lines.push(format!("  report     {at}, run {}", escaped(&report.run)));
        if let Outcome::Applied { files, .. } = &report.outcome {
            for file in files {
                lines.push(format!(
                    "    {} {} {}",
                    file.action.name(),
                    escaped(&file.path),
                    escaped(&file.digest)
                ));
            }
        }
        if let Outcome::Waiting { waiting } = &report.outcome {
            for one in waiting {
                let since = quartermaster::operate::rfc3339(one.since.seconds());
                let (kind, name) = (escaped(&one.kind), escaped(&one.name));
                lines.push(format!("    waits for {kind} {name} ({}) since {since}", one.why.name()));
            }
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use quartermaster_proto::mesh::plan::read_assignment;
    use quartermaster_proto::mesh::report::Report;
    use quartermaster_proto::time::WallClock;

    use super::*;

    fn placed(provisioning: &str) -> AssignedModule {
        let text = format!(r#"{{"node":"web1","module":"forge"{provisioning}}}"#);
        let (assignment, _) = read_assignment("web1.forge", text.as_bytes()).unwrap();
        AssignedModule { assignment, revision: 7, serial: 3, disbelieved: None, report: None }
    }

    fn with_plan() -> AssignedModule {
        placed(
            r#","provisioning":{"templates":{"reference":"file:/t","digest":"sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"},"files":[{"path":"/etc/a","template":"a","owner-at-runtime":"owned"}],"placement":{"port":{"http":80}},"provisions":[{"provision":"sql","provider":"db","credential":"pair","local":"main"}]}"#,
        )
    }

    #[test]
    fn a_module_stands_as_its_entry_its_plan_and_its_client_say() {
        let check = |placed: &AssignedModule, state: &str| assert_eq!(state_of(placed).0, state);
        check(&placed(""), "unplanned");
        check(&placed(r#","provisioning":{}"#), "failed");
        check(&with_plan(), "unknown");
        let report = |revision| Report {
            node: "web1".to_owned(),
            module: "forge".to_owned(),
            run: "r".to_owned(),
            revision,
            at: WallClock::from_seconds(0),
            outcome: Outcome::failed("why", None),
        };
        let reported = AssignedModule { report: Some(report(7)), ..with_plan() };
        assert_eq!(state_of(&reported), ("failed".to_owned(), "why".to_owned()));
        let older = AssignedModule { report: Some(report(6)), ..with_plan() };
        assert_eq!(state_of(&older).1, "revision 6, not yet 7");
        check(&AssignedModule { disbelieved: Some("it is not signed".to_owned()), ..reported }, "rejected");
    }

    #[test]
    fn what_is_not_there_is_named_with_what_is_like_it() {
        let all = [with_plan()];
        let message = |node: &str, module: Option<&str>| {
            let selection = Selection { node: Some(node.to_owned()), module: module.map(str::to_owned) };
            unknown(&selection, &all)
        };
        assert_eq!(message("web1", Some("Forge")), "Forge is not assigned to web1; did you mean `forge`?");
        assert_eq!(message("web1", Some("x")), "x is not assigned to web1");
        assert_eq!(message("wbe1", None), "nothing is assigned to wbe1; did you mean `web1`?");
        assert_eq!(message("wbe1", Some("forge")), "nothing is assigned to wbe1; did you mean `web1`?");
    }

    #[test]
    fn everything_of_a_module_is_shown() {
        let need = Need {
            node: "web1".to_owned(),
            module: "forge".to_owned(),
            kind: "config".to_owned(),
            name: "a".to_owned(),
            owner: None,
            by: vec![],
        };
        let text = details(&with_plan(), std::slice::from_ref(&need));
        for line in
            ["file       /etc/a", "port http = 80", "sql.main of db, credential pair", "config a of nobody"]
        {
            assert!(text.contains(line), "{line} is missing in {text}");
        }
        let shown = module(&with_plan(), &[need]);
        assert_eq!(shown["needs"].as_array().unwrap().len(), 1);
        assert_eq!(shown["provisioning"]["files"][0]["path"], "/etc/a");
        assert_eq!(
            (&shown["state"], &shown["what"]),
            (&json!("unknown"), &json!("no report from its client yet"))
        );
    }
}
