//! The names of the mesh's NATS buckets, streams and subjects, and the keys of the entries in its buckets.
//!
//! Keys and subjects are tokens separated by dots. The name of a machine, module or value is escaped so that
//! it is exactly one token: `web1.example` becomes `web1=2Eexample`.

pub use quartermaster_proto::escape::{esc, unesc};

use super::FieldError;

/// Bucket that says which machine has which module, `<node>.<module>`.
pub const ASSIGNMENTS: &str = "mesh-controller_assignments";
/// Bucket that says where each kind of value, such as `config` or `secret`, is stored, `<kind>`.
pub const REGISTRY: &str = "mesh-provisioner_registry";
/// Bucket with the values that templates refer to, `<node>.<module>.<kind>.<name>`.
pub const NEEDS: &str = "mesh-provisioner_needs";
/// Bucket with the items of collections, `<node>.<collection>.<contributor>`.
pub const COLLECT: &str = "mesh-provisioner_collect";
/// Bucket with the latest report of each module, `<node>.<module>`.
pub const APPLIED: &str = "mesh-provisioner_applied";
/// Bucket with config values, `<node>.<module>.<key>`.
pub const CONFIG: &str = "mesh-config_resolved";
/// Object store with archives of templates.
pub const TEMPLATES: &str = "mesh-templates";
/// Stream with the latest announcement for each changed secret.
pub const CHANGED_STREAM: &str = "mesh-vault_changed";
/// Subject for requesting a value from the vault. The account is appended.
pub const VAULT_GET: &str = "mesh-vault.get";
/// Subject for storing a value in the vault. The account is appended.
pub const VAULT_PUT: &str = "mesh-vault.put";
/// Subject on which the vault announces changed secrets. Account and name are appended.
pub const SECRET_CHANGED: &str = "mesh-vault.secret-changed";

/// Subject for requests of `quartermaster-mesh serve` to the vault.
pub const VAULT_SERVICE: &str = "mesh-vault.service";
/// Subject for requests to join.
pub const JOIN: &str = "mesh-service.join";
/// Subject for requests to renew JWTs.
pub const RENEW: &str = "mesh-service.renew";
/// Subject for asking a client about the health of a module. The machine is appended.
pub const HEALTH: &str = "prov.health";
/// Prefix of the inboxes for replies to [`HEALTH`]. The machine is appended, so that it can't reply for
/// others.
pub const HEALTH_INBOX: &str = "_INBOX_mesh-service.health";
/// Stream into which the broker copies everything that machines follow, as
/// `mesh-machines.<node>.<bucket>.<rest of the key>`.
pub const MACHINES: &str = "mesh-machines";

// The following buckets are in a NATS account of their own, in which machines have no user.
/// Bucket with the operators' signed description of the mesh, and the last rollouts of each module.
pub const DECLARED: &str = "mesh-controller_declared";
/// Bucket with the keys of machines.
pub const MEMBERS: &str = "mesh-service_members";
/// Bucket with the progress of rollouts, and with what `quartermaster-mesh serve` has seen.
pub const ROLLOUTS: &str = "mesh-service_rollouts";
/// The key in [`ROLLOUTS`] that names the instance of `serve` that runs the rollouts.
pub const LEADER: &str = "leader";
/// Subject on which commands ask `serve` which machines it has not heard from. It is among the inboxes of
/// `mesh-state`, because the stored permissions let that account subscribe to nothing else.
pub const UNHEARD: &str = "_INBOX_mesh-state.service.unheard-machines";
/// Subject on which the vault asks `serve` what a restore has lost. It is among the inboxes of `mesh-service`,
/// because the stored permissions let the vault reach `serve` nowhere else.
pub const SERVE_LOSSES: &str = "_INBOX_mesh-service.service.losses";
/// Subject on which every instance of `serve` replies with its version.
pub const SERVE_VERSION: &str = "_INBOX_mesh-state.service.version";
/// Only `serve` of 0.6.0 subscribes to this subject, so the broker can tell whether any instance runs that release.
pub const SERVE_0_6: &str = "_INBOX_mesh-state.service.unheard";
/// The work queue of format 2, which is deleted.
pub const ROLLOUT_QUEUE: &str = "mesh-service_queue";

/// Maximum length of a key, in bytes.
pub const MAX_KEY: usize = 1_024;

/// Joins and escapes the parts of a key.
///
/// # Errors
/// A part is empty, or the key is longer than `MAX_KEY`.
pub fn key(parts: &[&str]) -> Result<String, FieldError> {
    if parts.iter().any(|part| part.is_empty()) {
        return Err(FieldError::new("", "a part of the key is empty"));
    }

    let key = parts.iter().map(|part| esc(part)).collect::<Vec<_>>().join(".");
    if key.len() > MAX_KEY {
        let what = format!("the key has {} bytes, the maximum is {MAX_KEY}", key.len());
        return Err(FieldError::new("", what));
    }
    Ok(key)
}

/// Splits a key. Returns `None` if it doesn't have exactly `N` valid parts.
pub fn parts<const N: usize>(key: &str) -> Option<[String; N]> {
    if key.len() > MAX_KEY {
        return None;
    }

    let parts: Vec<String> = key.split('.').map(unesc).collect::<Option<_>>()?;
    parts.try_into().ok()
}

/// The key for data of a module on a machine: its assignment and its report.
pub fn module_key(node: &str, module: &str) -> Result<String, FieldError> {
    key(&[node, module])
}

pub(crate) fn need_key(node: &str, module: &str, kind: &str, name: &str) -> Result<String, FieldError> {
    key(&[node, module, kind, name])
}

/// The key of a config value, in escaped form.
pub fn config_key(node: &str, module: &str, name: &str) -> Result<String, FieldError> {
    key(&[node, module, name])
}

pub fn collect_key(node: &str, collection: &str, contributor: &str) -> Result<String, FieldError> {
    key(&[node, collection, contributor])
}

/// The bucket in which a provider says what it offers to each module that uses it.
pub fn bound_bucket(provider: &str) -> String {
    format!("{provider}_bound")
}

/// The key for a module in the bucket of a provider. `provision` is the service that it uses, such as a
/// database, and `local` tells several uses of it apart.
pub fn bound_key(
    node: &str,
    module: &str,
    provision: &str,
    local: Option<&str>,
) -> Result<String, FieldError> {
    match local {
        Some(local) => key(&[node, module, provision, local]),
        None => key(&[node, module, provision]),
    }
}

/// The parts of a key in the config bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigKey {
    pub node: String,
    pub module: String,
    pub name: String,
    /// The name contains plain dots. If the escaped form also exists, it has priority.
    pub dotted: bool,
}

impl ConfigKey {
    /// Splits a key: machine, module, and a name that can consist of several tokens.
    pub fn read(key: &str) -> Option<Self> {
        if key.len() > MAX_KEY {
            return None;
        }

        let mut tokens = key.splitn(3, '.');
        let node = unesc(tokens.next()?)?;
        let module = unesc(tokens.next()?)?;
        let rest = tokens.next()?;

        let names: Vec<String> = rest.split('.').map(unesc).collect::<Option<_>>()?;
        Some(Self { node, module, dotted: names.len() > 1, name: names.join(".") })
    }
}

/// Subject for the reports of a module.
pub fn applied_subject(node: &str, module: &str) -> String {
    format!("prov.applied.{}.{}", esc(node), esc(module))
}

/// Subject for requesting config values from a machine's client.
pub fn ask_subject(node: &str) -> String {
    format!("prov.ask.{}", esc(node))
}

/// Subject on which the client announces changed values of a module.
pub fn changed_subject(node: &str, module: &str) -> String {
    format!("prov.changed.{}.{}", esc(node), esc(module))
}

/// Subject on which the vault announces a changed secret to an account. `base` comes from the registry.
pub fn secret_changed_subject(base: &str, account: &str, name: &str) -> String {
    format!("{base}.{account}.{}", esc(name))
}

/// Subject on which a bucket stores a key.
pub fn kv_subject(bucket: &str, key: &str) -> String {
    format!("$KV.{bucket}.{key}")
}

/// Maximum length of the name of a node, module, secret, provision or local (see `bound_key`), in bytes.
pub const MAX_NAME: usize = 255;

/// Whether `text` is a valid name of a node, module, secret, provision or local: 1 to 255 bytes without `/`
/// and control characters.
pub fn is_name(text: &str) -> bool {
    (1..=MAX_NAME).contains(&text.len()) && !text.contains('/') && !text.contains(char::is_control)
}

/// Whether `text` is valid in the name of a bucket: 1 to 200 of `A-Z a-z 0-9 _ -`. This also applies to the
/// module names of providers, because their buckets are named after them.
pub fn is_bucket_name(text: &str) -> bool {
    (1..=200).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn keys_are_written_with_every_part_escaped() {
        for (key, expected) in [
            (module_key("web1.example.com", "forge"), "web1=2Eexample=2Ecom.forge"),
            (
                need_key("web1", "forge", "bound", "postgres.main:host"),
                "web1.forge.bound.postgres=2Emain=3Ahost",
            ),
            (config_key("web1", "forge", "http.port"), "web1.forge.http=2Eport"),
            (collect_key("web1", "shell:zsh:normal", "forge"), "web1.shell=3Azsh=3Anormal.forge"),
            (bound_key("web1", "forge", "postgres", Some("main")), "web1.forge.postgres.main"),
            (bound_key("web1", "forge", "postgres", None), "web1.forge.postgres"),
        ] {
            assert_eq!(key.as_deref(), Ok(expected));
        }
        assert_eq!(applied_subject("a.b", "c"), "prov.applied.a=2Eb.c");
        assert_eq!(ask_subject("a.b"), "prov.ask.a=2Eb");
        assert_eq!(changed_subject("a", "c"), "prov.changed.a.c");
        let changed = secret_changed_subject(SECRET_CHANGED, "provisioner.web1", "own/forge/a.b");
        assert_eq!(changed, "mesh-vault.secret-changed.provisioner.web1.own/forge/a=2Eb");
    }

    #[test]
    fn a_key_that_cannot_be_is_an_error() {
        assert!(module_key("", "forge").is_err());
        assert!(config_key("web1", "forge", &"x".repeat(1_013)).is_ok());
        assert!(config_key("web1", "forge", &"x".repeat(1_014)).is_err());
    }

    #[test]
    fn parts_come_back_only_from_keys_of_ours() {
        assert_eq!(parts::<2>("web1=2Ea.forge"), Some(["web1.a".to_owned(), "forge".to_owned()]));
        for key in ["web1", "web1.forge.x", "web1.", ".forge", "web1.fo=72ge", "web1.a b", ""] {
            assert_eq!(parts::<2>(key), None, "{key}");
        }
    }

    #[test]
    fn config_keys_with_plain_dots_are_understood() {
        let check = |key: &str, name: &str, dotted: bool| {
            let expected = ConfigKey {
                node: "web1".to_owned(),
                module: "forge".to_owned(),
                name: name.to_owned(),
                dotted,
            };
            assert_eq!(ConfigKey::read(key), Some(expected));
        };
        check("web1.forge.http=2Eport", "http.port", false);
        check("web1.forge.http.port", "http.port", true);
        check("web1.forge.port", "port", false);
        for key in ["web1.forge", "web1.forge.", "web1.forge.a..b", "web1.forge.=61"] {
            assert_eq!(ConfigKey::read(key), None, "{key}");
        }
    }

    #[test]
    fn texts_become_tokens_and_come_back() {
        for (text, token) in [
            ("shell:zsh:normal", "shell=3Azsh=3Anormal"),
            ("web1.example.com", "web1=2Eexample=2Ecom"),
            ("a=b", "a=3Db"),
            ("é", "=C3=A9"),
            ("own/forge/pw", "own/forge/pw"),
            ("a b*c>d\u{0}", "a=20b=2Ac=3Ed=00"),
            ("_-/Az09", "_-/Az09"),
        ] {
            assert_eq!(esc(text), token);
            assert_eq!(unesc(token).as_deref(), Some(text));
        }
    }

    #[test]
    fn every_byte_from_1_to_255_survives() {
        let all: String = (1..=255_u8).map(char::from).collect();
        let token = esc(&all);
        assert_eq!(unesc(&token), Some(all));
        assert!(token.split('=').skip(1).all(|part| {
            part.get(..2)
                .is_some_and(|two| two.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'A'..=b'F')))
        }));
    }

    #[test]
    fn a_token_that_is_not_ours_is_refused() {
        for token in
            ["", "=", "=4", "=41", "=c3=a9", "=C3", "=FF", "a.b", "a b", "a=", "=3a", "é", "=G0", "==3D"]
        {
            assert_eq!(unesc(token), None, "{token}");
        }
    }

    #[test]
    fn names_hold_no_slash_and_no_control_character() {
        for name in ["web1.example.com", "é", "a b", "-"] {
            assert!(is_name(name), "{name}");
        }
        for name in ["", "a/b", "a\nb", "a\u{7f}", "\u{85}"] {
            assert!(!is_name(name), "{name:?}");
        }
        assert!(is_name(&"x".repeat(255)) && !is_name(&"x".repeat(256)));
    }

    #[test]
    fn a_bucket_name_is_plain() {
        assert!(is_bucket_name("mesh-config_resolved"));
        for name in ["", "a.b", "a b", "é"] {
            assert!(!is_bucket_name(name), "{name}");
        }
    }
}
