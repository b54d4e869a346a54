//! `quartermaster rotate`: replaces the signing key, the CA or the provisioning token of a running network.
//!
//! A rotation has phases, and a phase ends when all brokers, instances and servers have its keys. `site::rotation`
//! has the phases and their files, which the operator copies to brokers and instances. Here, `reported` and `broker`
//! observe the network, `behind` determines who lacks the keys, and `watch` repeats that until the phase may end.
//!
//! The site directory is not locked during that wait, so that its files can be installed. It is opened again
//! afterwards, and the next phase only begins if the rotation and the description (site.yaml) are still the ones
//! that were observed.
//!
//! A server is *left behind* if `--force` has ended a phase without it. Later phases still reprovision such a server,
//! but don't wait for it.

mod behind;
mod broker;
mod outcome;
pub(super) mod reported;
mod watch;

use std::time::Duration;

use quartermaster_common::cli::out::Out;
use quartermaster_common::duration::parse_duration;
use quartermaster_common::exit::Exit;
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::text::causes;
use serde_json::json;

use self::behind::Behind;
use self::outcome::Outcome;
use self::reported::ReportedKeys;
use self::watch::PhaseWatch;
use crate::cli::control::AccessArgs;
use crate::site::rotation::{KeyKind, Phase, Rotation};
use crate::site::{DESCRIPTION, FolderArgs, Site, SiteError, finish};

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "`continue` fails while any broker, instance or server lacks the keys of the current phase. \
         `status` lists them without changing anything."
)]
pub struct RotateArgs {
    /// The key to rotate, or what to do with the rotation in progress
    #[arg(value_enum)]
    action: RotateAction,
    /// Wait until the phase is complete, for at most this time (30m without a value)
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "30m", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// End the phase even if some servers don't have its keys yet, and list them. They may be locked out
    #[arg(long, value_name = "WHOM", num_args = 0..=1, require_equals = true)]
    #[arg(value_enum, default_missing_value = "servers")]
    force: Option<ForceScope>,
    /// Use this failure limit instead of `renewal.max_failures` for the servers that this command reprovisions
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    max_failures: Option<u32>,
    #[command(flatten)]
    folder: FolderArgs,
    #[command(flatten)]
    access: AccessArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum RotateAction {
    /// Replace the key that signs the tokens or certificates of servers
    Signer,
    /// Replace the root CA, and all keys below it
    Ca,
    /// Replace the provisioning token and provisioning.jwt
    Token,
    /// Reprovision servers that lack this phase's keys, or start the next phase
    Continue,
    /// Show the rotation's progress, or which keys are in use
    Status,
    /// Roll back to the old key, in phases
    Rollback,
    #[value(hide = true)]
    Issuer,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum ForceScope {
    /// Skip only servers that can be listed by name
    Servers,
    /// Also skip brokers, instances, and servers that could not be listed
    All,
}

pub(crate) fn run(args: &RotateArgs, out: &mut Out) -> Exit {
    let mut outcome = Outcome { ok: true, ..Outcome::default() };
    let result = args.act(&mut outcome, out);
    let error = result.as_ref().err().map(|error| causes(error));

    let exit = match result {
        Ok(()) if outcome.ok => Exit::Success,
        Ok(()) => Exit::Failure,
        Err(error) => finish(Err(error), out),
    };

    if args.access.json {
        let output = match error {
            None => json!(outcome),
            Some(error) => json!({"ok": false, "error": error}),
        };
        out.escaped(&format!("{output}\n"));
    } else if error.is_none() {
        out.text(&fold_for_stdout(&outcome.text()));
    }
    exit
}

fn usage<T>(why: &str) -> Result<T, SiteError> {
    Err(SiteError::Usage(why.to_owned()))
}

impl RotateArgs {
    fn act(&self, outcome: &mut Outcome, out: &mut Out) -> Result<(), SiteError> {
        if self.access.instance.is_some() {
            return usage("a rotation has to check all instances: omit --instance");
        }
        let can_end_phase = !matches!(self.action, RotateAction::Status | RotateAction::Rollback);
        if !can_end_phase && (self.force.is_some() || self.wait.is_some() || self.max_failures.is_some()) {
            return usage(
                "--force, --wait and --max-failures don't apply to `status` or `rollback`; use them with \
                 `quartermaster rotate continue`",
            );
        }

        match self.action {
            RotateAction::Signer => self.begin(KeyKind::Signer, outcome, out),
            RotateAction::Ca => self.begin(KeyKind::Ca, outcome, out),
            RotateAction::Token => self.begin(KeyKind::Token, outcome, out),
            RotateAction::Continue => self.continue_rotation(outcome),
            RotateAction::Status => self.status(outcome),
            RotateAction::Rollback => self.roll_back(outcome),
            RotateAction::Issuer => usage(
                "the issuer can't be rotated in place, because a broker trusts only \
                 one issuer; follow docs/rotation.md#the-issuer",
            ),
        }
    }

    fn has_site(&self) -> bool {
        [DESCRIPTION, "provisioner"].iter().any(|name| self.folder.dir.join(name).exists())
    }

    fn open(&self) -> Result<Site, SiteError> {
        if !self.has_site() {
            return usage(&format!(
                "`{}` is not a site directory: pass the directory that `init` created with --dir, or follow \
                 docs/rotation.md#without-rotate",
                self.folder.dir.display()
            ));
        }

        let mut folder = self.folder.clone();
        if self.action == RotateAction::Status {
            folder.dry_run = true;
        }
        Site::open(&folder)
    }

    /// The connection options, with the site's own credentials as the default.
    fn access_to(&self, site: &Site) -> AccessArgs {
        let mut access = self.access.clone();
        if access.config.is_none() {
            access.config = Some(site.control_config_path());
        }
        access
    }

    /// Prepares to observe the present phase. `None` if no rotation is under way.
    ///
    /// The watch doesn't keep the directory locked, so the files can be installed while it waits.
    fn watch(&self) -> Result<Option<PhaseWatch>, SiteError> {
        let site = self.open()?;
        let Some(rotation) = Rotation::of(&site)? else { return Ok(None) };

        let goal = rotation.goal(&site)?;
        let access = self.access_to(&site);
        Ok(Some(PhaseWatch {
            rotation,
            goal,
            access,
            description: site.description,
            is_forced: self.force.is_some(),
            max_failures: self.max_failures,
        }))
    }

    /// Starts a rotation of this key, or continues it if it is under way.
    fn begin(&self, kind: KeyKind, outcome: &mut Outcome, out: &mut Out) -> Result<(), SiteError> {
        let mut site = self.open()?;
        if let Some(running) = Rotation::of(&site)? {
            if running.kind != kind || running.is_rollback {
                return Err(SiteError::Refused(format!(
                    "a rotation or rollback of the {} is in progress; finish it with `quartermaster rotate continue`",
                    running.kind
                )));
            }

            // This releases the directory's lock, which `continue_rotation` takes again.
            drop(site);
            return self.continue_rotation(outcome);
        }

        if self.force.is_some() {
            return usage("--force ends the current phase, but no rotation is in progress: omit --force");
        }
        if kind == KeyKind::Token && self.wait.is_some() {
            return usage(
                "--wait would reprovision servers before they have the new provisioning.jwt: omit --wait",
            );
        }

        let rotation = Rotation::begin(&mut site, kind)?;
        commit_phase(site, &rotation, outcome)?;
        if self.wait.is_none() || self.folder.dry_run {
            return Ok(());
        }

        // The wait may depend on files that the operator has to copy.
        if !self.access.json {
            out.text(&format!("{}\n", fold_for_stdout(&outcome.text())));
            outcome.notes.clear();
        }
        self.continue_rotation(outcome)
    }

    /// `rotate continue`: lets the network catch up, and then begins the next phase or ends the rotation.
    fn continue_rotation(&self, outcome: &mut Outcome) -> Result<(), SiteError> {
        let Some(watch) = self.watch()? else {
            outcome.say("No rotation is in progress.");
            return Ok(());
        };
        let rotation = &watch.rotation;

        let observation =
            if self.folder.dry_run { watch.observe() } else { watch.catch_up(self.wait.unwrap_or_default()) };
        let may_have_locked_out_all = observation.may_have_locked_out_all(&watch.goal);
        let may_end = match self.force {
            None => observation.behind.is_empty(),
            // An entry without a name stands for servers that could not be listed, which may be all of them.
            Some(ForceScope::Servers) => {
                observation.behind.iter().all(Behind::is_named_server) && !may_have_locked_out_all
            }
            Some(ForceScope::All) => true,
        };

        if !may_end {
            outcome.ok = false;
            outcome.show_phase(rotation);
            outcome.show_behind(observation.behind);
            outcome.show_left_behind(observation.left_behind, rotation);
            if may_have_locked_out_all {
                outcome.say(
                    "None of the servers that have received the keys of this phase is responding, so all \
                         of them may be locked out.",
                );
            }
            if self.force.is_some() {
                outcome.say(
                    "--force only skips servers that are listed by name. --force=all ends the phase \
                     regardless, but can lock out every server.",
                );
            }
            outcome.say(
                "Run `quartermaster rotate continue --wait`. If reprovisioning makes no progress, check \
                 `quartermaster status`.",
            );
            return Ok(());
        }

        // The directory was not locked during the wait, so the observation may be about another state.
        let mut site = self.open()?;
        let is_same_phase = Rotation::of(&site)?.as_ref() == Some(rotation);
        if !is_same_phase || site.description != watch.description {
            return Err(SiteError::Refused(
                "another command has changed the site directory in the meantime; run this command again"
                    .to_owned(),
            ));
        }

        let left_behind = [observation.behind, observation.left_behind].concat();
        let servers = left_behind.iter().filter(|member| member.is_named_server());
        let next = rotation.advance(&mut site, servers.map(|server| server.name.clone()))?;
        outcome.show_left_behind(left_behind, rotation);

        match next {
            Some(next) => commit_phase(site, &next, outcome),
            None => self.commit_end(site, rotation, outcome),
        }
    }

    /// Writes the files after the last phase, and says what remains to be done.
    fn commit_end(&self, site: Site, rotation: &Rotation, outcome: &mut Outcome) -> Result<(), SiteError> {
        let report = site.commit()?;
        outcome.rotation = None;
        outcome.phase = None;

        let operation = if self.folder.dry_run { "would end" } else { "has ended" };
        outcome.say(format!(
            "The rotation {operation}, with the {} {} in use.",
            rotation.target(),
            rotation.kind
        ));
        if !report.is_empty() {
            outcome.say(report.to_string());
        }

        outcome.say(match rotation.kind {
            KeyKind::Signer => {
                "Choria still accepts the retired signing key until its token or certificate expires. If that \
                 key has leaked, see SECURITY.md."
            }
            KeyKind::Ca => "Replace your backup of offline/ with the current directory, and then move offline/ \
                 off this machine.",
            KeyKind::Token => {
                "A machine with the retired provisioning.jwt is not provisioned, but can still connect to the \
                 brokers; see SECURITY.md."
            }
        });
        Ok(())
    }

    fn roll_back(&self, outcome: &mut Outcome) -> Result<(), SiteError> {
        let mut site = self.open()?;
        let Some(rotation) = Rotation::of(&site)? else {
            let why = "no rotation is in progress, and a finished rotation cannot be rolled back";
            return Err(SiteError::Refused(why.to_owned()));
        };

        if rotation.is_rollback {
            outcome.show_phase(&rotation);
            outcome.say(
                "The rollback is already in progress. Continue it with `quartermaster rotate continue \
                 --wait`.",
            );
            return Ok(());
        }

        let rollback = rotation.roll_back(&mut site)?;
        commit_phase(site, &rollback, outcome)
    }

    /// Shows who is behind, or outside of a rotation who has which keys.
    fn status(&self, outcome: &mut Outcome) -> Result<(), SiteError> {
        if !self.has_site() {
            outcome.show_holders(ReportedKeys::collect(&self.access));
            return Ok(());
        }

        let Some(watch) = self.watch()? else {
            let access = self.access_to(&self.open()?);
            outcome.say("No rotation is in progress.");
            outcome.show_holders(ReportedKeys::collect(&access));
            return Ok(());
        };

        let observation = watch.observe();
        outcome.show_phase(&watch.rotation);
        if observation.behind.is_empty() {
            outcome.say("The phase is complete. Next, run `quartermaster rotate continue`.");
        }
        outcome.show_behind(observation.behind);
        outcome.show_left_behind(observation.left_behind, &watch.rotation);
        Ok(())
    }
}

/// Writes the files of a phase, and says what to do with them.
fn commit_phase(site: Site, rotation: &Rotation, outcome: &mut Outcome) -> Result<(), SiteError> {
    // Servers join the mesh, a separate service, with their certificates, so it needs the new roots too.
    let mesh_trusts_ca = site.description.certificates && !site.shared.mesh.is_empty();
    let report = site.commit()?;
    outcome.show_phase(rotation);
    outcome.say(report.to_string());

    if rotation.phase == Phase::Trust && !rotation.is_rollback {
        outcome.say("Back up offline/ now: it contains the only copy of the new root CA's private key.");
    }
    match (rotation.kind, rotation.phase) {
        (KeyKind::Token, Phase::Switch) => outcome.say(
            "Once the instances have restarted, copy image/provisioning.jwt to /etc/choria on every server.",
        ),
        (KeyKind::Ca, Phase::Trust | Phase::Retire) if mesh_trusts_ca => {
            outcome.say(
                "The mesh also has to trust the current CAs: pass provisioner/ca.pem as --ca to the mesh and \
                 its vault; see docs/mesh/setup.md#joining.",
            );
        }
        _ => {}
    }
    outcome.say("Then run `quartermaster rotate continue --wait`.");
    Ok(())
}
