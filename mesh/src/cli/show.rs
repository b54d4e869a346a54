//! `quartermaster-mesh show`: lists the assignments and their state, or the details of one module.
//!
//! It combines what the broker has stored, the signed assignments and the last reports of the machines'
//! clients, with what the machines say now, if they can be asked. Faults of the registry concern all modules.

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::cli::{list, table};
use quartermaster_common::clock::rfc3339;
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::plan::{Assignment, Plan};
use quartermaster_mesh_proto::records::Need;
use quartermaster_mesh_proto::report::{Outcome, Report};
use serde_json::{Value, json};

use super::reports::{state_now, summarize};
use super::site::{CommandResult, SiteArgs, escaped, print_json};
use crate::operator::{AssignedModule, Selection, modules, needs, registry_faults};

#[derive(Debug, Clone, clap::Args)]
pub struct ShowArgs {
    /// With a machine and a module, everything about the module is shown.
    #[command(flatten)]
    selection: Selection,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn show(site_args: &SiteArgs, args: &ShowArgs, out: &mut Out) -> CommandResult {
    let (site, connection) = site_args.connect(&Account::Controller).await?;
    // The operator's public key, with which the stored entries are verified as machines would do it.
    let pin = site.signer()?.public();
    let selection = &args.selection;
    let mut found = modules(&connection, &pin, selection).await?;

    // What the machines say now takes precedence over their stored reports.
    let nodes = found.iter().map(|one| one.assignment.node.clone()).collect();
    let mut polled = site_args.mesh()?.poll_findings(selection, nodes, false).await?;
    for one in &mut found {
        one.polled = polled.remove(&(one.assignment.node.clone(), one.assignment.module.clone()));
    }

    let registry = registry_faults(&connection, &pin).await?;
    let is_one = selection.node.is_some() && selection.module.is_some();
    if found.is_empty()
        && let Some(mismatch) = selection.explain_no_match(&connection).await?
    {
        say(&format!("{}: {}\n", if is_one { "error" } else { "warning" }, escaped(&mismatch)));
    }

    if args.json {
        let needs = needs(&connection, selection).await?;
        let modules: Vec<Value> = found.iter().map(|assigned| module_json(assigned, &needs)).collect();
        let registry: Vec<Value> =
            registry.iter().map(|(kind, what)| json!({"kind": kind, "fault": what})).collect();
        print_json(out, &json!({"modules": modules, "registry": registry}));
    } else if is_one && let [assigned] = found.as_slice() {
        out.text(&details(assigned, &needs(&connection, selection).await?));
    } else if !is_one {
        out.text(&overview(&found));
        for (kind, what) in &registry {
            out.text(&format!("registry: {kind}: {}\n", escaped(what)));
        }
    }

    Ok(if is_one && found.is_empty() { Exit::Failure } else { Exit::Success })
}

fn module_json(assigned: &AssignedModule, needs: &[Need]) -> Value {
    let assignment = &assigned.assignment;
    let own: Vec<&Need> = needs
        .iter()
        .filter(|need| need.node == assignment.node && need.module == assignment.module)
        .collect();
    // The assignment as stored in NATS.
    let stored: Value = serde_json::from_slice(&assignment.encode()).unwrap_or_default();
    let (state, what) = state_of(assigned);

    json!({
        "node": assignment.node,
        "module": assignment.module,
        "state": state,
        "what": what,
        "serial": assigned.serial,
        "revision": assigned.revision,
        "disbelieved": assigned.signature_error,
        "fault": assigned.fault(),
        "provisioning": stored.get("provisioning"),
        "report": assigned.report,
        "needs": own,
    })
}

fn overview(found: &[AssignedModule]) -> String {
    let mut table = table(&["machine", "module", "files", "state", "what"]);
    for assigned in found {
        let files = assigned.assignment.plan().map_or(0, |plan| crate::operator::paths(plan).len());
        let (state, what) = state_of(assigned);
        let Assignment { node, module, .. } = &assigned.assignment;
        table.add_row([escaped(node), escaped(module), files.to_string(), state, what]);
    }
    list(table)
}

/// Returns a module's state and the explanation of it.
fn state_of(assigned: &AssignedModule) -> (String, String) {
    if let Some(why) = &assigned.signature_error {
        return ("rejected".to_owned(), escaped(why));
    }
    if let Some(fault) = assigned.fault() {
        return ("failed".to_owned(), escaped(&fault));
    }
    if assigned.assignment.plan().is_none() {
        return (
            "unplanned".to_owned(),
            "the module was assigned without a plan (module.json), so it writes no files".to_owned(),
        );
    }
    if let Some(present) = &assigned.polled {
        return state_now(assigned.report.as_ref(), present);
    }

    match &assigned.report {
        None => ("unknown".to_owned(), "no report from the machine's client yet".to_owned()),
        // The revision is that of the assignment in its bucket, so this report is about another assignment.
        Some(report) if report.revision != assigned.revision => {
            let state = if matches!(report.outcome, Outcome::Applied { .. }) {
                "behind"
            } else {
                report.outcome.as_str()
            };
            (
                state.to_owned(),
                format!("the machine reports revision {}, not yet {}", report.revision, assigned.revision),
            )
        }
        Some(report) => (report.outcome.as_str().to_owned(), summarize(report)),
    }
}

fn details(assigned: &AssignedModule, needs: &[Need]) -> String {
    let assignment = &assigned.assignment;
    let (state, what) = state_of(assigned);
    let mut lines = vec![
        format!("{} on {}", escaped(&assignment.module), escaped(&assignment.node)),
        format!("  state      {state}{}", if what.is_empty() { what } else { format!(": {what}") }),
        format!("  serial     {}, revision {}", assigned.serial, assigned.revision),
    ];

    if let Some(plan) = assignment.plan() {
        lines.extend(plan_lines(plan));
    }
    for need in needs {
        let owner = need.owner.as_deref().map_or_else(|| "nobody".to_owned(), escaped);
        lines.push(format!("  needs      {} {} of {owner}", escaped(&need.kind), escaped(&need.name)));
    }
    if let Some(report) = &assigned.report {
        lines.extend(report_lines(report));
    }
    lines.join("\n") + "\n"
}

fn plan_lines(plan: &Plan) -> Vec<String> {
    let mut lines = vec![
        format!("  templates  {}", escaped(&plan.templates.reference.to_string())),
        format!("             {}", plan.templates.digest),
    ];
    for path in crate::operator::paths(plan) {
        lines.push(format!("  file       {}", escaped(path)));
    }

    for (kind, values) in &plan.placement {
        for (name, value) in values {
            let name = escaped(name);
            let value = escaped(value.get());
            lines.push(format!("  placement  {} {name} = {value}", kind.name()));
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
    lines
}

fn report_lines(report: &Report) -> Vec<String> {
    let at = rfc3339(report.at.seconds());
    let mut lines = vec![format!("  report     {at}, run {}", escaped(&report.run))];

    if let Outcome::Applied { files, .. } = &report.outcome {
        for file in files {
            let path = escaped(&file.path);
            let digest = escaped(&file.digest);
            lines.push(format!("    {} {path} {digest}", file.action.name()));
        }
    }

    if let Outcome::Waiting { waiting } = &report.outcome {
        for one in waiting {
            let since = rfc3339(one.since.seconds());
            let kind = escaped(&one.kind);
            let name = escaped(&one.name);
            lines.push(format!("    waits for {kind} {name} ({}) since {since}", one.why.name()));
        }
    }
    lines
}

#[cfg(test)]
mod tests {

    use quartermaster_kit::time::WallClock;
    use quartermaster_mesh_proto::plan::read_assignment;

    use super::*;

    fn assigned(provisioning: &str) -> AssignedModule {
        let text = format!(r#"{{"node":"web1","module":"forge"{provisioning}}}"#);
        let (assignment, _) = read_assignment("web1.forge", text.as_bytes()).unwrap();
        AssignedModule {
            assignment,
            revision: 7,
            serial: 3,
            signature_error: None,
            report: None,
            polled: None,
        }
    }

    fn with_plan() -> AssignedModule {
        assigned(
            r#","provisioning":{"templates":{"reference":"file:/t","digest":"sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"},"files":[{"path":"/etc/a","template":"a","owner-at-runtime":"owned"}],"placement":{"port":{"http":80}},"provisions":[{"provision":"sql","provider":"db","credential":"pair","local":"main"}]}"#,
        )
    }

    #[test]
    fn a_module_stands_as_its_entry_its_plan_and_its_client_say() {
        let check = |assigned: &AssignedModule, state: &str| assert_eq!(state_of(assigned).0, state);
        check(&assigned(""), "unplanned");
        check(&assigned(r#","provisioning":{}"#), "failed");
        check(&with_plan(), "unknown");
        let report = |revision| Report {
            node: "web1".to_owned(),
            module: "forge".to_owned(),
            run: "r".to_owned(),
            version: quartermaster_mesh_proto::version::ProgramVersion::CURRENT,
            revision,
            at: WallClock::from_seconds(0),
            outcome: Outcome::failed("why", None),
        };
        let reported = AssignedModule { report: Some(report(7)), ..with_plan() };
        assert_eq!(state_of(&reported), ("failed".to_owned(), "why".to_owned()));
        let older = AssignedModule { report: Some(report(6)), ..with_plan() };
        assert_eq!(state_of(&older).1, "the machine reports revision 6, not yet 7");
        check(
            &AssignedModule { signature_error: Some("it is not signed".to_owned()), ..reported },
            "rejected",
        );
    }

    #[test]
    fn what_is_not_there_is_named_with_what_is_like_it() {
        let all = [with_plan().assignment];
        let message = |node: &str, module: Option<&str>| {
            let selection = Selection { node: Some(node.to_owned()), module: module.map(str::to_owned) };
            selection.mismatch_among(&all).unwrap()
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
        let shown = module_json(&with_plan(), &[need]);
        assert_eq!(shown["needs"].as_array().unwrap().len(), 1);
        assert_eq!(shown["provisioning"]["files"][0]["path"], "/etc/a");
        assert_eq!(
            (&shown["state"], &shown["what"]),
            (&json!("unknown"), &json!("no report from the machine's client yet"))
        );
    }
}
