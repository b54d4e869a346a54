//! Every command of the provisioner and the mesh, with the first line of its help.

use std::fmt::Write as _;

use quartermaster_common::cli::definition;

use super::check_page;

const INTRODUCTION: &str = "# Commands

Run a command with `--help` for its options and examples.

## quartermaster
";

const NOTES: &str = "
`config` asks running instances, so it can differ from the files on disk. `discover` runs discovery \
without waiting for the next `interval`. `flip` toggles each instance's manual pause, so scripts should prefer `pause` and `resume`.

## quartermaster-mesh
";

/// Appends an item for each command below `parent`. `prefix` has the words between the program and their names.
fn list(page: &mut String, parent: &clap::Command, prefix: &str) {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = format!("{prefix}{}", command.get_name());
        writeln!(page, "- `{name}`: {}", command.get_about().unwrap()).unwrap();
        list(page, command, &format!("{name} "));
    }
}

#[test]
fn commands() {
    let mut page = format!("{INTRODUCTION}\n");
    list(&mut page, &definition::<quartermaster::cli::Command>(), "");
    writeln!(page, "{NOTES}").unwrap();
    list(&mut page, &definition::<quartermaster_mesh::cli::MeshCommand>(), "");
    check_page("commands", &page);
}
