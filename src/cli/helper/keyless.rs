//! Loads what `helper test --rules FILE` needs from the files that a git repository has. See docs/git.md.
//!
//! provisioner.yaml and choria.cfg give the brokers, the collectives and the kind of credentials, and site.yaml gives
//! the operators. A missing key or secret is no error. Rules without these files get the values of a new deployment.

use std::io;
use std::path::{Path, PathBuf};

use quartermaster_actors::rules::{OperatorCallers, OperatorList, Rules};
use quartermaster_actors::vault::{Security, own_certificate};
use quartermaster_common::cli::out::say;
use quartermaster_common::config::{FaultKind, Faults, Severity};
use quartermaster_common::file::{SMALL_FILE, read_text};
use secrecy::ExposeSecret as _;

use super::{HelperTestArgs, TestSubject, load_files};
use crate::config::loading::Loaded;
use crate::config::settings::Config;
use crate::daemon::operators::{caller_ids, operator_list};
use crate::daemon::{settings, steps};
use crate::environment::SystemContext;
use crate::site::{DESCRIPTION, Description};

const SAMPLE_TOKEN: &str = "sample-provisioning-token";
/// The name in the certificate that `init` gives the instances.
const DEFAULT_CERTNAME: &str = "quartermaster.mcollective";
/// A deployment with tokens, as `init` creates it. The key is that of the first test vector in RFC 8032.
const SAMPLE_FILES: [(&str, &str); 2] = [
    (
        "provisioner.yaml",
        "strict: true\nchoria_cfg: choria.cfg\nrules: rules.yaml\nfeatures: {jwt: true, ed25519: true}\n\
         jwt_verify_cert: d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a\n\
         jwt_signing_key: signer.seed\nfleet: {token_file: fleet.jwt, seed_file: fleet.seed, collectives: [choria]}\n",
    ),
    (
        "choria.cfg",
        "identity = quartermaster\nplugin.choria.middleware_hosts = nats://choria.example.net:4222\n\
         plugin.security.provider = choria\nplugin.security.choria.token_file = /dev/null\n\
         plugin.security.choria.seed_file = /dev/null\n",
    ),
];

/// Returns what to test, unless a file has an error, and the problems to print.
pub(super) fn load(
    args: &HelperTestArgs,
    rules_file: &Path,
    system: &SystemContext<'_>,
) -> (Option<TestSubject>, Faults) {
    let beside = rules_file.with_file_name("provisioner.yaml");
    let yaml = args.config.clone().or_else(|| beside.symlink_metadata().is_ok().then_some(beside));

    let Loaded { config, faults } = match &yaml {
        Some(yaml) => load_files(yaml, args.choria_config.as_deref(), system),
        None => load_sample(args, rules_file, system),
    };
    // Mistakes in the text count, so that CI finds them. The files that it names are not expected here.
    let is_loaded = config.is_some();
    let mut faults = faults
        .only(|fault| fault.severity == Severity::Error && (!is_loaded || fault.kind != FaultKind::Files));
    let Some(mut config) = config else { return (None, faults) };

    config.rules = Some(system.absolute(rules_file));
    fill_in_for_keys(&mut config, system);

    let operators = operators(&config, yaml.is_none());
    let admins = operators.as_ref().and_then(|list| (list.read)(&list.path).ok()).unwrap_or_default().admins;
    // Errors in steps are reported by `check`.
    let templates = steps::site(&config).unwrap_or_default().templates().cloned().collect();
    let (rules, rule_faults) =
        Rules::open_for_deployment(rules_file, None, settings::rules_site(&config), templates, operators);
    faults.absorb(rule_faults);

    (rules.map(|rules| TestSubject { config, rules: Some(rules), admins }), faults)
}

fn load_sample(args: &HelperTestArgs, rules_file: &Path, system: &SystemContext<'_>) -> Loaded {
    say(
        "note: there is no provisioner.yaml beside the rules, so a sample deployment with tokens is assumed; use \
         --config to test with yours\n",
    );

    let load = || -> io::Result<Loaded> {
        let folder = tempfile::tempdir()?;
        for (name, text) in SAMPLE_FILES {
            std::fs::write(folder.path().join(name), text)?;
        }
        Ok(load_files(&folder.path().join("provisioner.yaml"), args.choria_config.as_deref(), system))
    };
    load().unwrap_or_else(|error| {
        let mut faults = Faults::default();
        let what = format!("cannot write a sample configuration to a temporary directory: {error}");
        faults.about_file(Severity::Error, rules_file, None, what, "set TMPDIR, or use --config");
        Loaded { config: None, faults }
    })
}

/// Sets the values that would come from a missing secret or certificate.
fn fill_in_for_keys(config: &mut Config, system: &SystemContext<'_>) {
    if config.attempt.token.expose_secret().is_empty() {
        config.attempt.token = SAMPLE_TOKEN.into();
    }

    // Without its certificate, an instance would be named after the user who runs this command.
    if let Security::File { certificate, .. } = &config.security
        && own_certificate(certificate).is_none()
        && system.env.get("MCOLLECTIVE_CERTNAME").is_none()
    {
        let is_client_name =
            config.identity.ends_with(".mcollective") || config.identity.ends_with(".choria");
        config.certname = if is_client_name { config.identity.clone() } else { DEFAULT_CERTNAME.to_owned() };
    }
}

/// The operators of site.yaml, because operators.json has their keys and is not committed.
fn operators(config: &Config, is_sample: bool) -> Option<OperatorList> {
    let uses_tokens = matches!(config.security, Security::Choria { .. });
    let callers = move |site: &Description| OperatorCallers {
        admins: caller_ids(&site.admins, uses_tokens),
        readers: caller_ids(&site.readers, uses_tokens),
    };
    if is_sample {
        return Some(OperatorList {
            path: PathBuf::new(),
            read: Box::new(move |_| Ok(callers(&Description::default()))),
        });
    }

    let configured = operator_list(config)?;
    let description = config.yaml_file.with_file_name("..").join(DESCRIPTION);
    if !description.exists() {
        return Some(configured);
    }

    let read = move |file: &Path| {
        let text = read_text(file, SMALL_FILE)
            .map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        let site = Description::parse(&text).map_err(|error| format!("{}: {error}", file.display()))?;
        Ok(callers(&site))
    };
    Some(OperatorList { path: description, read: Box::new(read) })
}
