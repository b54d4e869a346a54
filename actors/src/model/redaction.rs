//! Decides which settings, facts and parts of policies operators may see, in `diff` and on a server's page.
//!
//! A setting is only shown if Choria documents it and it holds no secret, because a plugin's setting could be anything.
//! Even then, a value that looks like a secret is redacted.

use std::collections::HashSet;
use std::sync::LazyLock;

pub(crate) const REDACTED: &str = "[redacted]";
/// The names of the settings that Choria 0.30 reads, one in each line.
pub(crate) const CHORIA_SETTINGS: &str = include_str!("../rules/choria-settings.txt");

/// A name that contains one of these may be that of a secret.
const SECRET_WORDS: [&str; 11] = [
    "pass",
    "pwd",
    "secret",
    "token",
    "key",
    "credential",
    "private",
    "seed",
    "auth",
    "userdata",
    "customdata",
];
/// The settings that have the arguments of another program.
const WITH_ARGUMENTS: [&str; 2] = ["default_discovery_options", "plugin.choria.discovery.external.command"];

pub(crate) fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace(['-', '_'], "");
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

/// Whether a value looks like a private key, a JWT, a URL with credentials or `password=…`.
pub(crate) fn looks_secret(text: &str) -> bool {
    let has_credentials =
        text.split_once('@').is_some_and(|(before, after)| before.contains(':') || after.contains(':'));
    let sets_secret = text.rsplit_once('=').is_some_and(|(before, _)| is_secret_name(before));
    // A JWT begins with `eyJ`, which is Base64 for the start of a JSON object.
    has_credentials || sets_secret || text.contains("PRIVATE KEY") || text.contains("eyJ")
}

/// Whether operators may see this value of one of Choria's settings.
pub(crate) fn is_displayable_setting(name: &str, value: &str) -> bool {
    // A token may precede the address of a broker, or follow a URL.
    let may_have_token = value.contains('@') || (value.contains("://") && value.contains(['?', '#']));
    let has_secret_argument = WITH_ARGUMENTS.contains(&name) && is_secret_name(value);
    // The content of a key file may have been set in place of its path.
    let is_path = value.is_empty() || value.starts_with('/') || value.contains(['.', '\\']);

    is_public_setting(name)
        && !(may_have_token || has_secret_argument || looks_secret(value))
        && (is_path || !names_secret_file(name))
}

/// Whether Choria documents this setting, and it is no password.
fn is_public_setting(name: &str) -> bool {
    static DOCUMENTED: LazyLock<HashSet<&str>> = LazyLock::new(|| CHORIA_SETTINGS.lines().collect());

    let is_issuer_key = name.starts_with("plugin.security.issuer.") && name.ends_with(".public");
    is_issuer_key || (DOCUMENTED.contains(name) && !name.contains("pass"))
}

fn names_secret_file(name: &str) -> bool {
    let (section, last) = name.rsplit_once('.').unwrap_or_default();
    matches!(last, "seed_file" | "token_file" | "credentials")
        || (last == "key" && section.starts_with("plugin.security."))
}

/// A policy without the parts that look like secrets. It is judged word by word, because a whole line would often be
/// hidden only for a caller such as `choria=keyadmin`.
pub(crate) fn redact_policy(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    let mut is_in_private_key = false;

    for line in text.split_inclusive('\n') {
        let content = line.trim_end_matches(['\r', '\n']);
        let marks_private_key = content.contains("PRIVATE KEY");
        if is_in_private_key || marks_private_key {
            redacted.push_str(REDACTED);
            is_in_private_key = !(marks_private_key && content.contains("END"));
        } else {
            let secret_at = assigned_secret(content);
            let (open, _) = content.split_at(secret_at.unwrap_or(content.len()));
            redacted.extend(open.split_inclusive(char::is_whitespace).flat_map(redact_word));
            redacted.push_str(if secret_at.is_some() { REDACTED } else { "" });
        }
        redacted.push_str(line.strip_prefix(content).unwrap_or_default());
    }
    redacted
}

/// The word, and the space after it.
fn redact_word(spaced: &str) -> [&str; 2] {
    let (word, space) = spaced.split_at(spaced.trim_end().len());
    [if looks_secret(word) { REDACTED } else { word }, space]
}

/// Where a string begins that is assigned to a secret's name, or compared with one, as in `token := "…"`.
fn assigned_secret(line: &str) -> Option<usize> {
    line.match_indices(['"', '`']).map(|(at, _)| at).find(|at| {
        let before = line.split_at(*at).0.trim_end_matches(|c: char| c.is_whitespace() || "[{(".contains(c));
        let operand = before.strip_suffix(" in").unwrap_or_else(|| before.trim_end_matches(['=', ':', '!']));
        operand.len() < before.len() && operand.split_whitespace().next_back().is_some_and(is_secret_name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_settings_are_shown() {
        for (name, value) in [
            ("registerinterval", "300"),
            ("plugin.choria.status_file_path", "/var/log/choria-status.json"),
            ("plugin.security.file.key", "/etc/choria/private.pem"),
            ("plugin.security.choria.seed_file", r"C:\choria\seed"),
            ("plugin.security.issuer.choria.public", "b3989a29"),
            ("plugin.choria.security.request_signer.url", "https://aaa.example.net/choria/v1/sign"),
            ("plugin.machines.key", "plugins"),
            ("rpcauthorization", "1"),
        ] {
            assert!(is_displayable_setting(name, value), "{name}");
        }
    }

    #[test]
    fn secrets_and_other_settings_are_not() {
        for (name, value) in [
            ("plugin.nats.pass", "s3"),
            ("plugin.choria.network.peer_password", "s3"),
            ("plugin.choria.network.system.password", "s3"),
            ("plugin.choria.network.provisioning.client_password", "s3"),
            ("plugin.mine.level", "s3"),
            ("plugin.choria.middleware_hosts", "a:4222,nats://ann:s3@b:4222"),
            ("plugin.choria.network.leafnode_remotes", "nats://s3@b"),
            ("plugin.choria.security.request_signer.url", "https://aaa.example.net/sign?sig=s3"),
            ("plugin.choria.discovery.external.command", "/usr/bin/find-hosts --token s3"),
            ("plugin.security.choria.seed_file", "9d61b19deffd5a60ba844af492ec2cc4"),
            ("plugin.security.choria.token_file", "eyJhbGciOiJFZERTQSJ9.e30.s3"),
            ("plugin.security.file.key", "-----BEGIN PRIVATE KEY-----."),
        ] {
            assert!(!is_displayable_setting(name, value), "{name}");
        }
    }

    #[test]
    fn policies_lose_only_their_secrets() {
        let open =
            "allow\tchoria=keyadmin okta=ann@example.net\t*\trole=db\trole::db\r\n\ninput.agent == \"auth\"";
        assert_eq!(redact_policy(open), open);

        for (text, expected) in [
            ("allow\t*\t*\tpassword=s3\t*\n", "allow\t*\t*\t[redacted]\t*\n"),
            ("  api_token := \"s3 s3\"\n}", "  api_token := [redacted]\n}"),
            ("{\"user\": \"ann\", \"secret\": \"s3\"}", "{\"user\": \"ann\", \"secret\": [redacted]"),
            ("api_tokens := [\"s3\"]", "api_tokens := [[redacted]"),
            ("input.token in { \"s3\" }", "input.token in { [redacted]"),
            ("url := \"https://ann:s3@example.net\"", "url := [redacted]"),
            (
                "a\n`-----BEGIN PRIVATE KEY-----\ns3\n-----END PRIVATE KEY-----`\nb",
                "a\n[redacted]\n[redacted]\n[redacted]\nb",
            ),
        ] {
            assert_eq!(redact_policy(text), expected);
        }
    }
}
