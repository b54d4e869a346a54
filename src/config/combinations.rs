//! Checks what the definition of a single key can't: combinations of keys, and values that depend on the
//! machine.
//!
//! This runs after both files are read. The methods report faults and fill in defaults, so their order matters: for
//! example, `certificates` needs the state directory and turns on a feature.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use quartermaster_actors::broker::ServerAddress;
use quartermaster_common::config::FaultKind;
use quartermaster_common::config::fault::Faults;
use quartermaster_common::config::setting::Choice as _;
use quartermaster_kit::provider::{Mask, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::csr::IDENTITY;
use quartermaster_providers::provider::{HELPER_PROVIDER, HELPER_WINDOW, ProviderSource, check_variables};
use secrecy::ExposeSecret;

use super::pattern::default_deny_list;
use super::sections::{
    ClaimsConnection, ClusterMode, ControlConfig, HelperCommand, HelperProtocol, ListenAddress,
};
use crate::config::settings::Config;
use crate::environment::SystemContext;

/// By default, this many servers are provisioned at once for each helper that may run.
const IN_FLIGHT_PER_WORKER: usize = 32;
/// Maximum length of `control.subject_prefix`, which leaves room for the rest of a subject.
const MAX_PREFIX_BYTES: usize = 100;
/// A secret with fewer bytes is not masked. It would match parts of ordinary words, and so be revealed.
const MIN_MASKED_BYTES: usize = 4;
const MAX_WEB_NAMES: usize = 64;

impl Config {
    /// Checks all keys of the YAML file, and fills in what depends on other keys or the machine.
    pub(super) fn complete(&mut self, system: &SystemContext<'_>, faults: &mut Faults) {
        if self.workers == 0 {
            self.workers = system.cpus.get();
        }
        if self.roster.queue == 0 {
            self.roster.queue = Self::default().roster.queue;
        }
        if self.roster.in_flight == 0 {
            self.roster.in_flight = self.workers.saturating_mul(IN_FLIGHT_PER_WORKER);
        }
        if self.cert_deny_list.is_empty() {
            self.cert_deny_list = default_deny_list();
        }

        self.complete_steps(faults);
        self.complete_rules(faults);
        self.complete_helper(faults);
        self.complete_state_dir(system, faults);
        self.complete_certificates(faults);
        self.complete_features(faults);
        self.check_network(faults);
        self.check_verify_key(system, faults);
        self.check_csr_names(faults);
        self.check_retry(faults);
        self.control.check(self.choria_insecure, faults);
        self.complete_cluster(faults);
        self.complete_fleet(faults);
        self.complete_admission(faults);
        self.complete_facts_key(faults);
        self.complete_listen(faults);
        self.complete_listen_tls(faults);
        self.complete_web(faults);
        self.complete_masks();
    }

    /// Hides this instance's secrets in what helpers and providers print. A helper's input has the provisioning
    /// token, and both can usually read the configuration file.
    fn complete_masks(&mut self) {
        let secrets = [&self.attempt.token, &self.attempt.previous_token, &self.broker_provisioning_password]
            .into_iter()
            .chain(&self.broker.password)
            .chain(&self.control.password)
            .chain(self.admission.iter().map(|admission| &admission.secret))
            .chain(&self.facts_secrets)
            .map(ExposeSecret::expose_secret)
            .filter(|secret| secret.len() >= MIN_MASKED_BYTES);
        let mask = Mask::new(&secrets.map(Value::from).collect::<Vec<_>>());

        for provider in self.providers.values_mut() {
            provider.mask = mask.clone();
        }
        self.helper_runs.mask = mask;
    }

    /// Checks `providers` and `steps`.
    pub(super) fn complete_steps(&mut self, faults: &mut Faults) {
        let folder = self.yaml_file.parent().unwrap_or_else(|| Path::new("/"));
        self.allowed_providers.directory =
            self.allowed_providers.directory.take().map(|dir| folder.join(dir));
        for (name, provider) in &mut self.providers {
            provider.allowed = self.allowed_providers.clone();
            provider.complete(name, folder, faults);
        }

        // Crashes of the helper count for a shorter time, because servers soon make their next attempt.
        if let Some(helper) = self.providers.get_mut(HELPER_PROVIDER)
            && !faults.is_set("providers.helper.restart.window")
        {
            helper.restart.window = HELPER_WINDOW;
        }

        self.steps.complete(&self.providers, faults);
    }

    /// Checks that the helper's program is set in one place: in `helper`, or as a provider.
    fn complete_helper(&mut self, faults: &mut Faults) {
        match self.providers.get(HELPER_PROVIDER) {
            Some(provider) if self.helper_protocol == HelperProtocol::Provider => {
                if faults.is_set("helper") {
                    let what = format!("the helper's command is already set in providers.{HELPER_PROVIDER}");
                    faults.error("helper", what, "remove one of the two");
                }
                if matches!(provider.source, ProviderSource::Builtin(_)) {
                    let key = format!("providers.{HELPER_PROVIDER}.source");
                    let help = "use `exec:` and the path of your helper";
                    faults.error(&key, "a built-in provider cannot be used as the helper", help);
                }

                let program = provider.program().to_string_lossy().into_owned();
                self.helper = HelperCommand { program, arguments: Vec::new() };
            }
            _ if !faults.is_set("helper") && !faults.is_set("rules") => {
                faults.error(
                    "helper",
                    "it is not set",
                    "set it to the path of your helper, see docs/helpers.md; or set `rules`, see docs/rules.md",
                );
            }
            _ => {}
        }

        check_variables("helper_env", &self.helper_runs.env, faults);
        if let Some(user) = &self.helper_runs.user
            && !user.splitn(2, ':').all(is_account_name)
        {
            let help =
                "use the name of a user, or USER:GROUP if the user's primary group has a different name";
            faults.error("helper_user", format!("{user:?} is not a valid user name"), help);
        }
    }

    fn complete_features(&mut self, faults: &mut Faults) {
        let features = &mut self.attempt.features;
        if features.pki && features.ed25519 {
            let help = "disable one of them: pki is for x509 networks, ed25519 for issuer networks";
            faults.error("features.pki", "it cannot be enabled together with features.ed25519", help);
        }
        if (features.jwt || features.ed25519) && self.vault.jwt_verify_cert.is_none() {
            faults.error(
                if features.jwt { "features.jwt" } else { "features.ed25519" },
                "it requires jwt_verify_cert; without it, no server can be provisioned because tokens cannot be verified",
                "set jwt_verify_cert to the public key or certificate that verifies provisioning.jwt",
            );
        }
        if features.ed25519 && self.vault.jwt_signing_key.is_none() {
            faults.error(
                "features.ed25519",
                "it requires jwt_signing_key; without it, no server can be provisioned because no server JWT can be issued",
                "set jwt_signing_key to the key that signs server JWTs",
            );
        }
        if features.upgrades && self.attempt.upgrades_repository.is_empty() {
            let what = if self.attempt.upgrades_optional {
                "it has no effect without upgrades_repository"
            } else {
                "without upgrades_repository, provisioning fails for every server that the helper wants to upgrade"
            };
            faults.warning("features.upgrades", what, "set upgrades_repository");
        }

        // A server only gets a token (`ed25519`) after its provisioning.jwt has been verified (`jwt`).
        features.jwt |= features.ed25519;
        features.steps = !self.steps.is_empty();
    }

    fn check_network(&mut self, faults: &mut Faults) {
        if self.choria_insecure {
            faults.warning(
                "choria_insecure",
                "this instance connects without TLS and does not sign requests, but standard Choria brokers \
                 accept servers in provisioning mode only over TLS, so it will not find them there",
                "remove choria_insecure, unless the broker is configured for it",
            );
        }

        if self.lifecycle_component.is_empty() {
            self.lifecycle_component = Self::default().lifecycle_component;
        }
        let name = &self.lifecycle_component;
        if name.contains(|c: char| matches!(c, '.' | '>' | '*') || c.is_whitespace() || c.is_control()) {
            let help = "use a single NATS subject token; the default is provision_mode_server";
            let what = format!("{name:?} contains a dot, a wildcard or white space");
            faults.error("lifecycle_component", what, help);
        }
    }

    /// The key is an existing file or else 64 hexadecimal digits.
    fn check_verify_key(&mut self, system: &SystemContext<'_>, faults: &mut Faults) {
        let Some(source) = &self.vault.jwt_verify_cert else { return };
        let is_key = hex::decode_to_slice(source.trim(), &mut [0; 32]).is_ok();

        // A file in a directory that the user may not enter seems to be missing. Reading it reports the real cause.
        let file = system.absolute(Path::new(source));
        if !is_key && !file.exists() && crate::unix_account::how_to_read(&file).is_none() {
            let what =
                format!("`{source}` is neither an existing file nor a public key of 64 hexadecimal digits");
            let help = "set jwt_verify_cert to the certificate or public key that verifies provisioning.jwt";
            faults.with_kind(FaultKind::Files, |faults| faults.error("jwt_verify_cert", what, help));
            self.vault.jwt_verify_cert = None;
        }
    }

    fn check_csr_names(&self, faults: &mut Faults) {
        for (index, name) in self.csr_names.iter().enumerate() {
            let example = name.replace(IDENTITY, "web1.example.net");
            if example.parse::<IpAddr>().is_err() && Identity::parse(&example).is_err() {
                let what = format!("{name:?} is neither a host name nor an IP address");
                let help = "write complete names, with ${identity} for the server's identity; wildcards are not supported";
                faults.error(&format!("csr_names[{index}]"), what, help);
            }
        }
    }

    fn check_retry(&mut self, faults: &mut Faults) {
        if self.roster.retry.cap < self.roster.retry.first {
            if faults.is_set("retry.cap") {
                let help =
                    "raise retry.cap, or lower retry.first: the backoff grows from retry.first to retry.cap";
                faults.error("retry.cap", "it is shorter than retry.first", help);
            }
            self.roster.retry.cap = self.roster.retry.first;
        }
    }

    fn complete_cluster(&mut self, faults: &mut Faults) {
        let cluster = &mut self.cluster;
        if self.leader_election {
            if faults.is_set("cluster.mode") && cluster.mode != ClusterMode::Election {
                let what = format!("the mode is {}, but leader_election is true", cluster.mode.word());
                faults.error("cluster.mode", what, "remove one of the two");
            }
            cluster.mode = ClusterMode::Election;
        }

        let has_control_connection = self.control.enabled && self.control.has_own_connection();
        if cluster.connection == ClaimsConnection::Control && !has_control_connection {
            let help = "set control.server or control.credentials, or set this key to `provisioning`";
            faults.error("cluster.connection", "no separate control connection is configured", help);
        }

        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
        if cluster.bucket.is_empty() || !cluster.bucket.bytes().all(is_allowed) {
            let what = format!("{:?} is not a valid bucket name", cluster.bucket);
            faults.error("cluster.bucket", what, "use letters, digits, - and _");
        }
    }

    /// Combines `listen` with `monitor_port`.
    fn complete_listen(&mut self, faults: &mut Faults) {
        let port = self.monitor_port;
        // Without any port, a loopback address gets a free port below. Other addresses don't, so that no random port is
        // opened to the network.
        let is_open = |address: &std::net::SocketAddr| address.port() == 0 && !address.ip().is_loopback();
        if port == 0 && matches!(&self.listen, Some(ListenAddress::At(address)) if is_open(address)) {
            faults.warning(
                "listen",
                "the address has no port, so the web listener is disabled",
                "add the port after the address",
            );
            self.listen = None;
        }

        match &mut self.listen {
            None => self.listen = (port > 0).then_some(ListenAddress::Everywhere { port }),
            Some(ListenAddress::At(address)) if address.port() == 0 => {
                address.set_port(port);
                if port == 0 {
                    let what = "the address has no port, so any free port is used";
                    faults.warning("listen", what, "add the port after the address");
                }
            }
            Some(ListenAddress::At(address)) if port > 0 && port != address.port() => {
                let what = format!("the port {} differs from monitor_port ({port})", address.port());
                faults.error("listen", what, "remove monitor_port, or the port in `listen`");
            }
            Some(_) => {}
        }
    }

    /// Reports a certificate without a key or the reverse, and drops the section unless it has both.
    fn complete_listen_tls(&mut self, faults: &mut Faults) {
        let Some(tls) = &self.listen_tls else { return };
        let has_certificate = !tls.certificate.as_os_str().is_empty();
        let has_key = !tls.key.as_os_str().is_empty();
        if has_certificate && has_key {
            return;
        }

        if has_certificate {
            let help = "set it to the private key of the certificate";
            faults.error("listen_tls.key", "it is missing", help);
        } else if has_key {
            let help = "set it to the certificate that belongs to the key";
            faults.error("listen_tls.certificate", "it is missing", help);
        }
        self.listen_tls = None;
    }

    /// Checks the section `web`. Its `names` are the host names under which the page may be opened, and the
    /// instance's identity is always one of them.
    fn complete_web(&mut self, faults: &mut Faults) {
        let names = &mut self.web.names;
        if names.len() > MAX_WEB_NAMES {
            let what = format!("there are more than {MAX_WEB_NAMES} names");
            faults.error("web.names", what, "only list the names that people use");
            names.truncate(MAX_WEB_NAMES);
        }

        for (index, name) in names.iter().enumerate() {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
            if name.is_empty() || !name.chars().all(is_allowed) {
                let what = format!("{name:?} is not a valid host name");
                let help = "use only the name, without scheme or port";
                faults.error(&format!("web.names[{index}]"), what, help);
            }
        }
        names.push(self.identity.clone());

        match self.listen {
            Some(listen) if listen.is_open() => self.warn_of_open_listener(faults),
            Some(_) => {}
            None => {
                let keys = ["web.admin_token_file", "web.read_token_file", "listen_tls.certificate"];
                if let Some(key) = keys.into_iter().find(|key| faults.is_set(key)) {
                    let what = "it has no effect while the web listener is disabled";
                    faults.warning(key, what, "set listen or monitor_port");
                }
            }
        }
    }

    /// Warns if other machines would send an access token to the listener without TLS.
    fn warn_of_open_listener(&self, faults: &mut Faults) {
        let has_token = self.web.admin_token_file.is_some() || self.web.read_token_file.is_some();
        if !has_token || self.listen_tls.is_some() {
            return;
        }

        let key = if faults.is_set("listen") { "listen" } else { "monitor_port" };
        let what = "the web listener is open to other machines without TLS: others on the network can read its \
                    access tokens and pages";
        faults.warning(key, what, "set `listen: 127.0.0.1:PORT`, or set listen_tls");
    }

    fn complete_state_dir(&mut self, system: &SystemContext<'_>, faults: &mut Faults) {
        // systemd separates several state directories with colons.
        let from_systemd = || {
            let folders = system.env.get("STATE_DIRECTORY")?;
            folders.split(':').next().filter(|path| !path.is_empty()).map(PathBuf::from)
        };
        self.state_dir = self.state_dir.take().or_else(from_systemd).map(|folder| system.absolute(&folder));

        if let Some(folder) = self.state_dir.as_ref().filter(|folder| folder.exists() && !folder.is_dir()) {
            let help = "use a separate directory for each instance; it is created if it does not exist";
            faults.error("state_dir", format!("{} is not a directory", folder.display()), help);
        }
    }
}

fn is_account_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    !name.is_empty() && !name.starts_with('-') && name.bytes().all(is_allowed)
}

impl ControlConfig {
    fn check(&self, insecure: bool, faults: &mut Faults) {
        let prefix = &self.subject_prefix;
        let is_token = |token: &str| {
            !token.is_empty()
                && token.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'*' | b'>' | b'.'))
                && !token.starts_with('$')
        };
        if !prefix.split('.').all(is_token) || prefix.len() > MAX_PREFIX_BYTES {
            let help = "use words separated by dots, without wildcards, white space or a leading `$`";
            faults.error("control.subject_prefix", format!("{prefix:?} is not a valid subject prefix"), help);
        }

        let mut require = |is_set: bool, key: &str, other_is_set: bool, other: &str| {
            if is_set && !other_is_set {
                faults.error(key, format!("it requires {other}"), "set both or none");
            }
        };
        let has_user = self.user.is_some();
        let has_password = self.password.is_some() || self.password_file.is_some();
        require(has_user, "control.user", has_password, "control.password");
        require(has_password, "control.password", has_user, "control.user");

        let has_certificate = self.certificate.is_some();
        let has_key = self.key.is_some();
        require(has_certificate, "control.certificate", has_key, "control.key");
        require(has_key, "control.key", has_certificate, "control.certificate");
        if has_certificate && has_key && self.ca.is_none() {
            let help = "set control.ca to the CA that signed the broker's certificate";
            faults.error("control.certificate", "it requires control.ca", help);
        }

        self.warn_of_clear_text(insecure, faults);
    }

    /// Without TLS files or a `tls://` address, the credentials are sent in clear text if the broker doesn't require
    /// TLS.
    fn warn_of_clear_text(&self, insecure: bool, faults: &mut Faults) {
        let is_local = |server: &ServerAddress| {
            server.host() == "localhost" || server.host().parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        let is_protected = self.has_tls()
            || match &self.server {
                // One `tls://` address makes TLS mandatory for all of them.
                Some(list) => list.0.iter().any(ServerAddress::wants_tls) || list.0.iter().all(is_local),
                // The brokers of choria.cfg are used, with TLS unless `choria_insecure` is set.
                None => !insecure,
            };
        if is_protected {
            return;
        }

        let key = match (&self.credentials, &self.user) {
            (Some(_), _) => "control.credentials",
            (None, Some(_)) => "control.password",
            (None, None) => return,
        };

        let what = "these credentials are sent without TLS unless the broker requires TLS, so another machine could \
            intercept them";
        faults.warning(key, what, "set control.server to tls://host:port, or set control.ca");
    }
}
