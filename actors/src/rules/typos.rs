//! Warns about text in rules that is valid, but almost certainly not what its author meant. `check.rs` calls this
//! whenever the rules are read. Nothing here is an error, so it never rejects a file.
//!
//! Choria ignores a setting that it doesn't know, and `{{ … }}` is ordinary text, so both mistakes would otherwise
//! only show on a server. `choria-settings.txt` has the names that Choria 0.30 reads.
//!
//! Each warning names the path of its value in the file.

use quartermaster_common::config::Faults;
use quartermaster_common::config::setting::join;
use quartermaster_common::suggest::find_misspelled;
use quartermaster_kit::provider::Value;
use quartermaster_providers::steps::StepTemplate;

use crate::model::redaction::CHORIA_SETTINGS;

pub(super) const BRACES_HELP: &str =
    "to insert a value, write `${…}` in quotes, as in \"${row.site}\"; `{{ … }}` has no meaning in rules";

/// Checks what one rule, or the section `all` that applies to every server, adds to the response.
///
/// An unknown setting only gets a warning if it is within two edits of a known one, because a name that is not in the
/// list may still be valid.
pub(super) fn check_reply(key: &str, reply: &StepTemplate, faults: &mut Faults) {
    check_braces(key, reply, faults);

    let StepTemplate::Object(fields) = reply else { return };
    let Some(StepTemplate::Object(settings)) = fields.get("configuration") else { return };
    for name in settings.keys().filter(|name| !CHORIA_SETTINGS.lines().any(|known| known == *name)) {
        if let Some(meant) = find_misspelled(name, CHORIA_SETTINGS.lines()) {
            let key = join(&join(key, "configuration"), name);
            let help = format!("did you mean `{meant}`?");
            warn_once(&key, "Choria has no such setting, and ignores it", &help, faults);
        }
    }
}

/// Warns about each text in this value that has a placeholder of Jinja or a similar template language.
pub(super) fn check_braces(key: &str, value: &StepTemplate, faults: &mut Faults) {
    match value {
        StepTemplate::Literal(Value::String(text)) if has_placeholder_in_braces(text) => {
            warn_once(key, "`{{ … }}` is not replaced by a value", BRACES_HELP, faults);
        }
        StepTemplate::Object(fields) => {
            for (name, field) in fields {
                check_braces(&join(key, name), field, faults);
            }
        }
        _ => {
            for part in value.parts() {
                check_braces(key, part, faults);
            }
        }
    }
}

/// Whether the text has `{{ name }}`. Requiring a name leaves out nested sets of Rego, and Go templates such as
/// `{{ .Name }}`, which a plugin on the server may evaluate.
pub(super) fn has_placeholder_in_braces(text: &str) -> bool {
    let mut enclosed = text.split("{{").skip(1).filter_map(|rest| rest.split_once("}}"));
    // The `-` is Jinja's whitespace control, as in `{{- name }}`.
    enclosed.any(|(inside, _)| inside.trim_start_matches([' ', '-']).starts_with(char::is_alphabetic))
}

/// Adds a warning unless it is already there, because the section `all` is checked with every rule.
fn warn_once(key: &str, what: &str, help: &str, faults: &mut Faults) {
    if !faults.warnings().any(|known| known.key.as_deref() == Some(key) && known.what == what) {
        faults.warning(key, what, help);
    }
}
