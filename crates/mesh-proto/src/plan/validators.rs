//! Reads the field `validate` of the files in a plan.
//!
//! It is a command that must accept a file's new content before the engine moves it into place.

use std::collections::BTreeMap;

use quartermaster_kit::json::Limits;

use super::read::check_path;
use crate::FieldError;
use crate::message::Fields;

/// Commands with their arguments, by the path of their file.
pub type Validators = BTreeMap<String, Vec<String>>;

/// Stands for the path of the candidate in an argument.
pub const CANDIDATE: &str = "%s";
/// Appended to a file's write mode, `owner-at-runtime`, or to the `mode` of a secret's file. A release that
/// can't validate would ignore the field `validate`, but refuses an unknown mode.
pub(super) const MODE_SUFFIX: &str = "+validate";

/// Reads the commands of an assignment, which has the plan as its field `provisioning`.
pub fn read_validators(assignment: &[u8]) -> Result<Validators, FieldError> {
    let mut fields = Fields::read(assignment, &Limits::FRAME)?;
    let Some(plan) = fields.object("provisioning")? else { return Ok(Validators::new()) };

    read_plan_validators(plan)
}

/// Reads the commands of all files of a plan.
pub(super) fn read_plan_validators(mut plan: Fields<'_>) -> Result<Validators, FieldError> {
    let mut validators = Validators::new();
    for list in ["files", "secrets", "provisions"] {
        for (place, file) in plan.list(list)? {
            let mut file = Fields::of(file, place)?;
            if let Some(command) = read_file_validator(&mut file)? {
                validators.insert(file.required_text("path")?, command);
            }
        }
    }
    Ok(validators)
}

/// Reads and checks the command of one file, if it has one.
pub(super) fn read_file_validator(file: &mut Fields<'_>) -> Result<Option<Vec<String>>, FieldError> {
    let Some(value) = file.take("validate") else { return Ok(None) };
    let words: Vec<String> = serde_json::from_str(value.get()).unwrap_or_default();
    let Some(program) = words.first() else {
        return Err(file.field_error("validate", r#"must be a list of strings, such as ["check-app", "%s"]"#));
    };

    // An absolute path is accepted too. The engine decides whether it may be run.
    let is_name = !program.contains(['/', ' ']) && check_path(&format!("/{program}")).is_ok();
    file.ensure(
        is_name || check_path(program).is_ok(),
        "validate[0]",
        "must be the name of a built-in validator or of a command in the engine's --commands directory, without \
         arguments",
    )?;

    let has_nul = words.iter().any(|word| word.contains('\0'));
    file.ensure(!has_nul, "validate", "contains a NUL byte")?;
    Ok(Some(words))
}

#[cfg(test)]
mod tests {
    use crate::plan::read_module_file;

    #[test]
    fn mistakes_have_their_place() {
        let place = |text: &str| read_module_file(text.as_bytes()).unwrap_err().place;
        for (command, expected) in [
            (r#""visudo -cf %s""#, "files[0].validate"),
            ("[]", "files[0].validate"),
            (r#"["check", 1]"#, "files[0].validate"),
            (r#"["visudo -cf %s"]"#, "files[0].validate[0]"),
            (r#"["../check"]"#, "files[0].validate[0]"),
        ] {
            let file =
                format!(r#""path":"/a","template":"t","owner-at-runtime":"owned","validate":{command}"#);
            assert_eq!(place(&format!(r#"{{"files":[{{{file}}}]}}"#)), expected, "{command}");
        }
        assert_eq!(place(r#"{"secrets":[{"name":"a","validate":["check"]}]}"#), "secrets[0].validate");
    }
}
