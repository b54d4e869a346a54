//! Checks the values that rules insert into a server's configuration.
//!
//! Choria has no quoting there, so a value is refused if it would add an item to a list or change the meaning
//! of one. The name of the setting says what its items are. Line breaks need no check here: the code that
//! reads a reply refuses them in every setting.
//!
//! A value that operators control, such as an inventory cell, is *trusted*, and is meant as syntax if it is a whole
//! item. A value that a server reports never is.

use quartermaster_proto::choria::Identity;
use quartermaster_providers::steps::{
    Insertion, InsertionError, InsertionProblem, InsertionResult, TracedValue,
};

use super::syntax::{check_collective, check_line_length, check_pattern, check_subject};

/// What a setting, or each item of it, is to Choria.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ItemKind {
    Text,
    /// The server's own host name.
    Name,
    /// A name that becomes a part of NATS subjects, such as that of a group of servers.
    Collective,
    /// A NATS subject.
    Subject,
    /// A URL or `HOST:PORT`.
    Address,
    /// A regular expression or a glob.
    Pattern,
    Path,
}

/// How the names of Choria's settings for one file or directory end.
const PATH_ENDINGS: [&str; 16] = [
    "file",
    "dir",
    "directory",
    "_path",
    "_cert",
    ".certificate",
    ".key",
    ".ca",
    ".cache",
    ".store",
    ".spool",
    ".command",
    "inventory.source",
    ".overrides",
    ".tags",
    ".default_name",
];

/// The kind of a setting in Choria 0.30, and the characters at which it is split.
fn syntax_of(name: &str) -> (ItemKind, &'static [char]) {
    match name {
        "identity" => (ItemKind::Name, &[]),
        "main_collective" => (ItemKind::Collective, &[]),
        "collectives" | "plugin.choria.federation.collectives" | "plugin.security.issuer.names" => {
            (ItemKind::Collective, &[','])
        }
        "plugin.choria.middleware_hosts"
        | "plugin.choria.federation_middleware_hosts"
        | "plugin.choria.network.peers"
        | "plugin.login.aaasvc.login.url" => (ItemKind::Address, &[',']),
        "plugin.choria.security.privileged_users" | "plugin.choria.security.certname_whitelist" => {
            (ItemKind::Pattern, &[','])
        }
        // Windows has semicolons.
        "libdir" | "plugin.yaml" | "plugin.choria.agent_provider.mcorpc.libdir" => {
            (ItemKind::Path, &[':', ';'])
        }
        "plugin.choria.network.client_signer_cert" | "plugin.choria.network.server_signer_cert" => {
            (ItemKind::Path, &[','])
        }
        "plugin.choria.registration.file_content.data" => (ItemKind::Path, &[]),
        "registration"
        | "plugin.choria.adapters"
        | "plugin.choria.network.client_hosts"
        | "plugin.choria.network.gateway_remotes"
        | "plugin.choria.network.leafnode_remotes"
        | "plugin.choria.network.mapping.names"
        | "plugin.scout.goss.denied_local_resources"
        | "plugin.scout.goss.denied_remote_resources"
        | "plugin.security.certmanager.alt_names"
        | "plugin.security.choria.trusted_signers"
        | "plugin.security.cipher_suites"
        | "plugin.security.ecc_curves" => (ItemKind::Text, &[',']),
        _ if !is_read_by_choria(name) => (ItemKind::Text, &[]),
        _ if name.ends_with("target") => (ItemKind::Subject, &[]),
        _ if name.ends_with("url") || name.ends_with("_host") => (ItemKind::Address, &[]),
        _ if PATH_ENDINGS.iter().any(|ending| name.ends_with(ending)) => (ItemKind::Path, &[]),
        _ => (ItemKind::Text, &[]),
    }
}

/// Whether the setting is one of Choria's own. For other plugins, a name's ending is not taken as its kind.
fn is_read_by_choria(name: &str) -> bool {
    let plugin = name.strip_prefix("plugin.").and_then(|rest| rest.split('.').next());
    matches!(plugin, None | Some("choria" | "security" | "scout" | "rpcaudit" | "actionpolicy"))
}

/// Checks every insertion in the setting `name`. `place` names the setting in errors.
pub(super) fn check(place: &str, name: &str, value: &TracedValue<'_>) -> Result<(), InsertionError> {
    let (kind, separators) = syntax_of(name);
    // A list in the rules is joined with commas, so its items must not gain one, whatever `separators` Choria uses for
    // this setting.
    let is_list = matches!(value, TracedValue::List(_));
    // In the setting's line, `=` or a comma precedes each item.
    let length = name.len() + value.texts().iter().map(|text| 1 + text.as_str().len()).sum::<usize>();

    value.check(place, |insertion| {
        check_line_length(length)?;
        if is_list {
            insertion.refuse("a list", |c| c == ',')?;
        }

        // Ignore a line break at the end, which values from files often have, and narrow the text around the value
        // to the one item that contains it.
        let item = insertion.without_final_break().between(separators);
        if item.is_meant_as_syntax() {
            // Choria ignores an empty setting, but not an empty item.
            let is_whole_setting = insertion.is_whole() && !is_list;
            if is_whole_setting && item.value.is_empty() {
                return Ok(());
            }
            return check_trusted_items(kind, item);
        }

        item.refuse("a list", |c| separators.contains(&c))?;
        check_item(kind, item)
    })
}

/// A trusted value may have several items, such as a list of brokers in one inventory cell. So separators are
/// allowed, but wildcards in a collective and patterns that are empty are still refused.
fn check_trusted_items(kind: ItemKind, items: Insertion<'_>) -> InsertionResult {
    match kind {
        ItemKind::Collective => items.refuse("a NATS subject", |c| c == '*' || c == '>'),
        ItemKind::Pattern => check_pattern(items),
        _ => Ok(()),
    }
}

fn check_item(kind: ItemKind, item: Insertion<'_>) -> InsertionResult {
    match kind {
        ItemKind::Name if Identity::parse(item.text().trim()).is_err() => {
            Err(InsertionProblem::Effect("produce a name that is not a host name"))
        }
        ItemKind::Text | ItemKind::Name => Ok(()),
        ItemKind::Collective => check_collective(item),
        ItemKind::Subject => check_subject(item),
        ItemKind::Address => item.check_address(),
        ItemKind::Pattern => check_pattern(item),
        ItemKind::Path => item.check_path(),
    }
}

/// Checks a value that is inserted into the name of a setting. `=` would end the name, and `#` could make the
/// line a comment.
pub(super) fn check_name(name: Insertion<'_>) -> InsertionResult {
    check_line_length(name.text().len())?;

    // Dots separate the parts of a setting's name, so a fact must not add any to a name such as `plugin.${…}.url`. Dots
    // are expected in the server's host name and in trusted values.
    let allows_dots = name.may_have_dots() || name.is_whole();
    name.check_word("the name of a setting", if allows_dots { "=#" } else { "=#." })
}
