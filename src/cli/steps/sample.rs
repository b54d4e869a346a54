//! The values that the steps refer to: from files, or those of a real server.

use std::path::Path;

use quartermaster_actors::host::{helper_variable, variables_of_row};
use quartermaster_actors::rules::Rules;
use quartermaster_common::file::{DATA_FILE, read_text};
use quartermaster_common::text::chain;
use quartermaster_kit::provider::{Members, Segment, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::HelperInput;
use quartermaster_providers::steps::{StepSpec, StepTemplate, helper_secrets};

use super::record::RunSecrets;
use super::{InputArgs, StepsError, print};
use crate::cli::control::real_input;
use crate::cli::helper::load_files;
use crate::cli::provider::json_object;
use crate::daemon::settings;
use crate::environment::system_context;

/// Returns the values as far as they are given, and the secrets among them. Call it outside of an async runtime.
pub(super) fn sample(args: &InputArgs) -> Result<(Members, RunSecrets), StepsError> {
    let mut sample = match &args.identity {
        Some(name) => values_of_real_server(args, name)?,
        None => Members::new(),
    };
    if let Some(file) = &args.server {
        let mut input = read(file)?;
        // Steps refer to these directly, and not as fields of `server`.
        sample.extend(input.remove_entry("machine"));
        sample.extend(input.remove("row").map_or_default(variables_of_row));
        sample.insert("server".to_owned(), server_value(input, file)?);
    }
    if let Some(file) = &args.helper {
        sample.insert("helper".to_owned(), read(file)?.into());
    }

    let secrets = RunSecrets::default();
    secrets.add(helper_secrets(&sample));
    Ok((sample, secrets))
}

/// What the server last reported to a running instance, and the configuration that the rules now produce for it.
fn values_of_real_server(args: &InputArgs, name: &str) -> Result<Members, StepsError> {
    let name = Identity::parse(name).map_err(|error| StepsError::Usage(format!("--identity: {error}")))?;
    let failed =
        |why: String| StepsError::Input(format!("cannot get the step inputs for the server {name}: {why}"));

    let loaded = load_files(&args.file, args.choria_config.as_deref(), &system_context());
    let Some(config) = loaded.config else {
        print(&loaded.faults);
        return Err(StepsError::Faults);
    };
    let (input, _) = real_input(&config, &name).map_err(|why| failed(why.to_string()))?;

    let server =
        input.server_value(&input.inventory, [[].as_slice()]).map_err(|error| failed(chain(&error)))?;
    let mut sample = Members::from([("server".to_owned(), server)]);
    sample.extend(input.machine.as_ref().map(|machine| ("machine".to_owned(), machine.value())));

    let (rules, faults) = settings::rules(&config);
    if !faults.may_start() {
        print(&faults);
        return Err(StepsError::Faults);
    }
    if let Some(rules) = rules {
        sample.extend(actix_rt::System::new().block_on(values_from_rules(&rules, &input)).map_err(failed)?);
    }
    Ok(sample)
}

async fn values_from_rules(rules: &Rules, input: &HelperInput) -> Result<Members, String> {
    let reply = rules.reply_for(input).await.map_err(|error| chain(&error))?;
    if reply.defer || reply.shutdown {
        return Err(
            "the rules defer or shut down this server, so no steps would run; for details, run `quartermaster \
                helper test --identity NAME`".to_owned()
        );
    }

    let mut roots = rules.row_variables(input).await.map_err(|error| chain(&error))?;
    roots.insert("helper".to_owned(), helper_variable(&reply));
    Ok(roots)
}

fn read(file: &Path) -> Result<Members, StepsError> {
    let text = read_text(file, DATA_FILE).map_err(|source| StepsError::Read(file.to_owned(), source))?;
    parse_object(&text, file)
}

fn parse_object(text: &str, file: &Path) -> Result<Members, StepsError> {
    json_object(text).map_err(|why| StepsError::Json { file: file.to_owned(), why })
}

/// Converts the input of a helper to the values of `server`. The inventory is JSON in a string there; `facts`
/// and `version` are parts of it, but can also be given directly.
fn server_value(mut input: Members, file: &Path) -> Result<Value, StepsError> {
    if let Some(Value::String(text)) = input.get("inventory") {
        let inventory = parse_object(text, file)?;
        for name in ["facts", "version"] {
            let value = inventory.get(name).cloned().unwrap_or_default();
            input.entry(name.to_owned()).or_insert(value);
        }
        input.insert("inventory".to_owned(), inventory.into());
    }
    Ok(input.into())
}

/// Fails if a step refers to a value that wasn't given, so that a run doesn't stop halfway for lack of it.
pub(super) fn refuse_unknown_values(specs: &[StepSpec], sample: &Members) -> Result<(), StepsError> {
    let templates = specs.iter().flat_map(|spec| std::iter::once(&spec.attrs).chain(&spec.when));
    for reference in templates.flat_map(StepTemplate::references) {
        if let Some(Segment::Key(root)) = reference.path.first()
            && root != "steps"
            && !sample.contains_key(root)
        {
            let fix = match root.as_str() {
                "server" => "add --server FILE, or --identity NAME",
                "helper" => "add --helper FILE",
                "machine" => "use --server FILE with a file that has the field `machine`, or --identity NAME",
                _ => "use --server FILE with a file that has the field `row`, or --identity NAME",
            };
            return Err(StepsError::Input(format!(
                "the steps refer to `{reference}`, but no value was provided: {fix}"
            )));
        }
    }
    Ok(())
}
