//! The command-line interface of `quartermaster-mesh`.
//!
//! [`MeshCommand`] lists the commands. `client`, `engine` and `vault` are the services; all others are for
//! operators and use [`crate::operator`].

mod apply;
mod arrival;
mod bare_value;
mod bind;
mod client;
mod daemon;
mod engine;
mod file_changes;
mod fixed_users;
mod groups;
mod init;
mod joining;
mod kind;
mod live_changes;
mod machines;
mod modules;
mod own_broker;
mod removal;
mod renamed;
mod render;
mod reports;
mod rollout;
mod secret_changes;
mod secret_effects;
mod secret_input;
mod secrets;
mod service;
mod show;
mod site;
mod status;
mod values;
mod vault;
mod vault_route;

pub use reports::summarize;

use std::ffi::OsString;

use quartermaster_common::cli::out::Out;
use quartermaster_common::cli::{CommandLine, LogArgs, Program, log_to_stderr, parse};
use quartermaster_common::exit::Exit;

use self::apply::{ApplyArgs, DiffArgs, ExportArgs, apply, diff, export};
use self::bind::{BindArgs, bind};
use self::client::{NodeArgs, node};
use self::engine::{EngineArgs, engine};
use self::groups::{GroupCommand, group};
use self::init::{AccountsArgs, InitArgs, accounts, init};
use self::joining::{AcceptArgs, InviteArgs, JoinArgs, accept, invite, join};
use self::machines::{MachineArgs, MachineCommand, machine};
use self::modules::{
    AssignArgs, CheckModulesArgs, PublishArgs, UnassignArgs, assign, check, publish, unassign,
};
use self::render::{RenderArgs, render};
use self::reports::{NeedsArgs, ReportArgs, needs, report};
use self::rollout::{RolloutCommand, rollout};
use self::service::{ServeArgs, run_service};
use self::show::{ShowArgs, show};
use self::site::{Subcommands, WithSite, block_on, exit_code};
use self::status::{StatusArgs, WatchArgs, status, watch};
use self::values::{ConfigCommand, config};
use self::vault::{VaultArgs, vault};

#[derive(Debug, clap::Subcommand)]
pub enum MeshCommand {
    /// Run the client, which keeps this machine's files up to date
    Node(Box<NodeArgs>),
    /// Run the engine, the privileged service that writes files
    Engine(Box<EngineArgs>),
    /// Run the vault, or manage the secrets that it stores
    Vault(Box<VaultArgs>),
    /// Run the service for joining, rollouts and monitoring
    Serve(Box<WithSite<ServeArgs>>),
    /// Join this machine to a mesh
    Join(JoinArgs),
    #[command(flatten)]
    Operator(Box<OperatorCommand>),
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum OperatorCommand {
    /// Create keys, broker configuration, buckets and streams
    Init(WithSite<InitArgs>),
    /// Print an invitation (a join token) for new machines
    Invite(WithSite<InviteArgs>),
    /// Accept the new keys of a machine that has joined before
    Accept(WithSite<AcceptArgs>),
    /// Disconnect a machine and revoke its keys (`machine remove`)
    Remove(WithSite<MachineArgs>),
    /// Show what `apply` would change
    Diff(WithSite<DiffArgs>),
    /// Apply the declared state in a directory with mesh.yaml
    Apply(WithSite<ApplyArgs>),
    /// Export the declared state and the members to a directory
    Export(WithSite<ExportArgs>),
    /// Poll all machines and show the health of the mesh
    Status(WithSite<StatusArgs>),
    /// Show the status continuously, until Ctrl-C
    Watch(WithSite<WatchArgs>),
    /// Manage groups of machines
    Group(Subcommands<GroupCommand>),
    /// Show, pause and undo rollouts
    Rollout(Subcommands<RolloutCommand>),
    /// List, add and remove machines, and rotate their keys
    Machine(Subcommands<MachineCommand>),
    /// Upload templates and print their reference for plans
    Publish(WithSite<PublishArgs>),
    /// Assign a module to a machine or a group
    Assign(WithSite<AssignArgs>),
    /// Remove a module from a machine or a group
    Unassign(WithSite<UnassignArgs>),
    /// Set, remove, list and explain config values
    Config(Subcommands<ConfigCommand>),
    /// Set the values that a provider supplies to a module
    Bind(WithSite<BindArgs>),
    /// Show the last report about each module
    Report(WithSite<ReportArgs>),
    /// Show the values that modules need, and their sources
    Needs(WithSite<NeedsArgs>),
    /// Validate a directory, module or template without a broker
    Check(CheckModulesArgs),
    /// Show assignments and their state, or one module in detail
    Show(WithSite<ShowArgs>),
    /// Print account permissions as broker configuration
    Accounts(AccountsArgs),
    /// Render a machine's files from a directory, without a broker
    Render(RenderArgs),
}

impl Program for MeshCommand {
    const NAME: &'static str = "quartermaster-mesh";
    const ABOUT: &'static str =
        "Keeps configuration files of machines up to date with values and secrets from NATS";
    const NOTES: &'static str = "Exit codes: 0 success, 1 failure, 2 wrong command line, 78 `node`, `engine`, `vault` or `serve` cannot start with this configuration.";
    const EXAMPLES: &'static str = include_str!("examples.txt");

    fn run(&self, log: &LogArgs) -> Exit {
        let mut out = Out::stdout();
        match self {
            Self::Node(args) => node(args, log, &mut out),
            Self::Engine(args) => engine(args, log, &mut out),
            Self::Vault(args) => vault(args, log, &mut out),
            Self::Serve(serve) => run_service(&serve.site, &serve.args, log),
            Self::Join(args) => block_on(join(args, log, &mut out)),
            Self::Operator(command) => {
                log_to_stderr(log);
                command.run(&mut out)
            }
        }
    }

    fn parse(arguments: &[OsString]) -> Result<CommandLine<Self>, clap::Error> {
        renamed::refuse_old_variable(|name| std::env::var_os(name))?;
        parse(arguments).map_err(|error| renamed::explain(error, arguments))
    }
}

impl OperatorCommand {
    fn run(&self, out: &mut Out) -> Exit {
        match self {
            Self::Init(WithSite { site, args }) => block_on(init(site, args, out)),
            Self::Invite(WithSite { site, args }) => exit_code(invite(site, args, out)),
            Self::Accept(WithSite { site, args }) => block_on(accept(site, args, out)),
            Self::Remove(WithSite { site, args }) => {
                block_on(machine(site, &MachineCommand::Remove(args.clone()), out))
            }
            Self::Diff(WithSite { site, args }) => block_on(diff(site, args, out)),
            Self::Apply(WithSite { site, args }) => block_on(apply(site, args, out)),
            Self::Export(WithSite { site, args }) => block_on(export(site, args, out)),
            Self::Status(WithSite { site, args }) => block_on(status(site, args, out)),
            Self::Watch(WithSite { site, args }) => block_on(watch(site, args, out)),
            Self::Group(Subcommands { site, command }) => block_on(group(site, command, out)),
            Self::Rollout(Subcommands { site, command }) => block_on(rollout(site, command, out)),
            Self::Machine(Subcommands { site, command }) => block_on(machine(site, command, out)),
            Self::Publish(WithSite { site, args }) => block_on(publish(site, args, out)),
            Self::Assign(WithSite { site, args }) => block_on(assign(site, args, out)),
            Self::Unassign(WithSite { site, args }) => block_on(unassign(site, args, out)),
            Self::Config(Subcommands { site, command }) => block_on(config(site, command, out)),
            Self::Bind(WithSite { site, args }) => block_on(bind(site, args, out)),
            Self::Report(WithSite { site, args }) => block_on(report(site, args, out)),
            Self::Needs(WithSite { site, args }) => block_on(needs(site, args, out)),
            Self::Render(args) => block_on(render(args, out)),
            Self::Check(args) => check(args, out),
            Self::Show(WithSite { site, args }) => block_on(show(site, args, out)),
            Self::Accounts(args) => accounts(args, out),
        }
    }
}
