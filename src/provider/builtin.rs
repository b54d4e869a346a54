//! `provider builtin NAME`: runs a builtin provider as a separate process.

use std::io::IsTerminal as _;

use quartermaster_actors::builtin::{Builtin, Surroundings};
use quartermaster_actors::child::Orphans;
use quartermaster_actors::text::causes;

use super::command::inherited_environment;
use crate::cli::out::{Out, say};
use crate::exit::Exit;

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "In a configuration, use `source: builtin/NAME` instead of this command.")]
pub struct BuiltinArgs {
    /// The builtin provider
    #[arg(value_name = "NAME", value_parser = ["exec", "file"])]
    pub name: String,
    /// Print the schema and exit
    #[arg(value_name = "schema", value_parser = ["schema"], hide = true)]
    pub what: Option<String>,
}

/// Runs until the host sends `shutdown` or closes standard input.
pub async fn run(args: &BuiltinArgs, out: &mut Out) -> Exit {
    let Some(builtin) = Builtin::from_name(&args.name) else { return Exit::Usage };
    if args.what.is_some() {
        out.text(&format!("{}\n", builtin.schema_text()));
        return Exit::Success;
    }
    if std::io::stdin().is_terminal() {
        say("a provider is started by its host; to see its schema, run `quartermaster provider schema`\n");
        return Exit::Usage;
    }
    let surroundings =
        Surroundings { environment: inherited_environment(), directory: None, orphans: Orphans::unadopted() };
    match builtin.run(surroundings, tokio::io::stdin(), tokio::io::stdout(), tokio::io::stderr()).await {
        Ok(()) => Exit::Success,
        Err(error) => {
            say(&format!("{}\n", causes(&error)));
            Exit::Failure
        }
    }
}
