//! Finds what a deployment lacks for confirming, renewing and comparing its servers, and suggests the lines to add.
//! Nothing here keeps an instance from starting. docs/switching.md covers these settings in the same order.

use std::collections::BTreeSet;
use std::time::Duration;

use quartermaster_actors::host::root_types;
use quartermaster_actors::rules::Rules;
use quartermaster_actors::vault::Security;
use quartermaster_common::config::Faults;
use quartermaster_kit::time::rounded;
use quartermaster_proto::helper::{locked_out_admins, policy_findings};
use quartermaster_providers::steps::{StepConfig, failing_at_renewal};

use crate::config::settings::Config;
use crate::daemon::operators::admin_callers;
use crate::daemon::settings;
use crate::daemon::steps::known_steps;

/// The `renewal.put_back_within` that `init` writes.
const RECOMMENDED_ROLLBACK_DEADLINE: Duration = Duration::from_secs(90);

/// Warns of settings that don't protect servers as the operator may expect.
pub(super) fn warn(config: &Config, rules: Option<&Rules>, faults: &mut Faults) {
    warn_of_missing_fleet(config, faults);
    if let Some(rules) = rules {
        warn_of_rule_replies(config, rules, faults);
    }
    warn_of_ineffective_renewal_settings(config, faults);
    warn_of_rollback_deadline(config, faults);
    warn_of_unshared_once_steps(config, faults);
    if config.renewal.enabled {
        warn_of_steps_failing_at_renewal(config, faults);
    }
}

/// One line for each feature that a deployment with a helper could still turn on.
pub(super) fn next_steps(config: &Config, faults: &Faults) -> Vec<String> {
    if config.rules.is_some() {
        return Vec::new();
    }

    let mut lines = Vec::new();
    if config.fleet.is_none() {
        lines.push(format!(
            "to confirm that servers come back after provisioning, add `{}`",
            fleet_line(config)
        ));
    }

    let features = config.attempt.features;
    if (features.pki || features.ed25519) && !faults.is_set("renewal.enabled") {
        let jwt = if features.jwt { "" } else { "`jwt: true` under `features`, `jwt_verify_cert: FILE`, " };
        let fleet = if config.fleet.is_some() { "" } else { "`fleet`, " };
        lines.push(format!(
            "to renew server credentials, add {fleet}{jwt}`renewal: {{enabled: true}}`, and make the helper return \
             the policy that `helper test` prints"
        ));
    }

    if !faults.is_set("helper_dry_run") {
        let line = "to detect configuration drift with `diff`, add `helper_dry_run: true`, provided that the helper \
                    has no side effects when its input contains `\"dry_run\": true`";
        lines.push(line.to_owned());
    }
    lines
}

fn fleet_line(config: &Config) -> String {
    let credentials = match config.security {
        Security::Choria { .. } => {
            "token_file: /etc/quartermaster/fleet.jwt, seed_file: /etc/quartermaster/fleet.seed, "
        }
        Security::File { .. } | Security::Insecure => "",
    };
    format!("fleet: {{{credentials}collectives: [{}]}}", config.default_collective())
}

/// The canary rollout needs the fleet connection to find out whether servers come back.
fn warn_of_missing_fleet(config: &Config, faults: &mut Faults) {
    if config.canary.enabled && config.fleet.is_none() {
        let what = "this section is not set, so Quartermaster cannot confirm that servers restart, detect duplicate \
                    identities, or pause provisioning when servers do not come back";
        faults.warning("fleet", what, "add a `fleet` section, see docs/switching.md");
    }
}

/// Warns of policies that don't do what they seem to, and of replies after which a server can't be renewed.
fn warn_of_rule_replies(config: &Config, rules: &Rules, faults: &mut Faults) {
    let network = settings::network(config);
    let admins = admin_callers(config);
    let mut reported = BTreeSet::new();

    for (rule, reply) in rules.known_replies() {
        if let Some(problem) = network.outside_collectives(&reply) {
            faults.warning(
                "rules",
                format!("{rule}: {problem}"),
                "add `${fleet.collective}` to `collectives`",
            );
        } else if let Some(obstacle) = network.renewal_obstacle(&reply).filter(|_| config.renewal.enabled) {
            let help = "correct the rule; until then, running servers that match it are not reprovisioned";
            faults.warning("rules", format!("{rule}: {obstacle}"), help);
        }
        if let Some(warning) =
            network.destination_warning(&reply).filter(|warning| reported.insert(warning.clone()))
        {
            faults.warning("rules", format!("{rule}: {warning}"), "see docs/networks.md");
        }

        // A mistake in a policy is the likely reason why it admits no admin.
        let mut warnings = policy_findings(&reply);
        if warnings.is_empty() {
            warnings.extend(locked_out_admins(&reply, &admins));
        }
        for warning in warnings.into_iter().filter(|warning| reported.insert(warning.clone())) {
            faults.warning("rules", format!("{rule}: {warning}"), "see docs/policies.md");
        }
    }
}

fn warn_of_ineffective_renewal_settings(config: &Config, faults: &mut Faults) {
    let renewal = &config.renewal;
    let signs = config.attempt.features.ed25519 || config.vault.certificates.is_some();
    let can_roll_back = config.fleet.is_some() && signs;

    if renewal.rollback && faults.is_set("renewal.put_back") && !can_roll_back {
        let what =
            "rollback has no effect unless Quartermaster can reprovision servers and sign their credentials";
        faults.warning("renewal.put_back", what, "add `fleet`, and `certificates` or `features.ed25519`");
    }
    if renewal.window.is_some() && !config.renewal.enabled && faults.is_set("renewal.enabled") {
        faults.warning(
            "renewal.window",
            "the window has no effect, because automatic renewal is disabled and manual requests ignore the window",
            "set `renewal.enabled: true`",
        );
    }
}

/// Without a deadline, warns of each step that can keep a reprovisioned server out of service for long.
fn warn_of_rollback_deadline(config: &Config, faults: &mut Faults) {
    let renewal = &config.renewal;
    if renewal.rollback_within.is_some() && !renewal.rollback {
        faults.warning(
            "renewal.put_back_within",
            "this deadline has no effect, because rollback is not enabled",
            "set `renewal.put_back: true`",
        );
    }

    // With `never`, the operator has decided to wait.
    let is_deadline_set = renewal.rollback && faults.is_set("renewal.put_back_within");
    if is_deadline_set || !renewal.enabled {
        return;
    }

    for step in config.steps.all() {
        let how_long = match max_step_duration(config, step) {
            Some(time) if time <= RECOMMENDED_ROLLBACK_DEADLINE => continue,
            Some(time) => format!("for {}", rounded(time)),
            None => "indefinitely".to_owned(),
        };
        let what =
            format!("during renewal, the step {:?} can keep a server out of service {how_long}", step.name);
        let help = "lower the step's `timeout`, or set `put_back_within: 90s` under `renewal`, with rollback enabled";
        faults.warning(&step.path, what, help);
    }
}

/// How long all attempts of a step may take. `None` if they have no timeout.
fn max_step_duration(config: &Config, step: &StepConfig) -> Option<Duration> {
    let of_provider = || {
        let provider = config.providers.get(&step.provider)?;
        let action = provider.probed.as_ref().and_then(|schema| schema.actions.get(&step.action));
        action.and_then(|action| action.timeout).or(provider.timeouts.execute)
    };

    let timeout = if step.timeout.is_zero() { of_provider()? } else { step.timeout };
    (!timeout.is_zero()).then(|| timeout.saturating_mul(step.tries))
}

fn warn_of_unshared_once_steps(config: &Config, faults: &mut Faults) {
    if config.canary.shared && config.facts_secrets.is_empty() && config.steps.all().any(|step| step.once) {
        let what = "this key is not set, so instances don't share which `once` steps have run: another instance may \
                    repeat a completed step, and can't run an outstanding step";
        faults.warning(
            "facts_key_file",
            what,
            "give all instances the same key file, see docs/reference/state.md#stored-facts",
        );
    }
}

fn warn_of_steps_failing_at_renewal(config: &Config, faults: &mut Faults) {
    // A step with an error fails for new servers too.
    if !faults.may_start() {
        return;
    }
    for failing in failing_at_renewal(&known_steps(config), root_types(*config.attempt.features)) {
        let Some(step) = config.steps.all().find(|step| step.name == failing.name) else { continue };
        let when =
            if failing.is_certain { "each renewal" } else { "any renewal where its condition is true" };
        let what =
            format!("this step fails at {when}, because renewal skips `once` steps: {}", failing.problem);
        faults.warning(&step.path, what, "add `once: true` to this step too, or wrap the reference in `try`");
    }
}
