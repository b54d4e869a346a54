//! The test cases: those for every provider, and those for the protocol extensions that it declares.
//!
//! Each case starts a fresh process. Most of them ask for an action that doesn't exist, so they change nothing.
//! Orchard is the program from which the protocol comes; it tolerates less than Quartermaster, so what would break it
//! has an outcome of its own.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::child::{Launch, Orphans};
use quartermaster_kit::provider::{
    Body, Call, CallId, Cancel, Declared as _, ErrorCode, Execute, Extension, HostCode, Invocation,
    LookupResult, Members, ProviderError, Request, Schema, UndoRequest, Validate, ValidationError, Value,
    Warning, encode, encode_cancel,
};
use quartermaster_providers::provider::Probed;
use tokio::time::Instant;

use super::process::{LIMITS, TestedExit, TestedProcess};
use super::{CaseOutcome, CaseResult, CheckReport, CheckSetup};

/// Timeout for the provider to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// An action that no provider has.
const NO_SUCH_ACTION: &str = "x_no_such_action";

/// Gets the schema by `describe`, and compares it with `probed`, which the argument `schema` has printed.
pub(crate) async fn describe(
    launch: &Launch,
    orphans: &Orphans,
    timeout: Duration,
    probed: Option<&Probed>,
) -> Result<(Arc<Schema>, CaseOutcome), CaseOutcome> {
    let mut process = TestedProcess::start(launch, orphans).await?;
    let body = process
        .ask(Call::Describe, timeout)
        .await
        .map_err(|error| CaseOutcome::StopsOrchard(error.to_string()))?;
    let read = body.describe().map_err(|error| outcome_of_bad_schema(&error, error.to_string()))?;
    process.check_lines()?;

    let differences = probed.map_or_default(|probed| probed.schema.differences(&read.value));
    let mut deviations: Vec<String> =
        differences.iter().map(|what| format!("differs from the output of `schema`: {what}")).collect();
    deviations.extend_from_slice(process.remarks());
    Ok((Arc::new(read.value), outcome_of_deviations(&read.warnings, deviations)))
}

/// The outcome for an unusable schema. Errors that only concern our protocol extensions (`x_…`) don't affect Orchard.
pub(crate) fn outcome_of_bad_schema(error: &ProviderError, why: String) -> CaseOutcome {
    let is_bad_schema = error.host_code() == Some(HostCode::BadSchema);
    let is_only_in_extensions =
        is_bad_schema && error.detail.as_ref().is_some_and(|faults| faults.lines().all(is_in_extension));
    if is_only_in_extensions { CaseOutcome::Violation(why) } else { CaseOutcome::StopsOrchard(why) }
}

/// Reads a `SchemaFault`, which a [`ProviderError`] keeps only as a line of its detail: the dotted path of a field, a
/// colon and a message.
fn is_in_extension(fault: &str) -> bool {
    let place = fault.split(':').next().unwrap_or_default();
    place.split('.').any(|member| member.starts_with("x_"))
}

/// The outcome for what this host tolerates: warnings and other remarks.
pub(crate) fn outcome_of_deviations(warnings: &[Warning], remarks: Vec<String>) -> CaseOutcome {
    let mut all: Vec<String> = Vec::new();
    for text in warnings.iter().map(ToString::to_string).chain(remarks) {
        if !all.contains(&text) {
            all.push(text);
        }
    }

    if all.is_empty() { CaseOutcome::Good } else { CaseOutcome::MinorDeviation(all.join("; ")) }
}

/// Runs all cases from `configure` on. If the provider can't be configured, the others are left out.
pub(crate) async fn run(setup: &CheckSetup, report: &mut CheckReport) {
    let expected = "accepts its configuration";
    if let Err(error) = setup.start_configured().await {
        report.add("configure", expected, Err(CaseOutcome::StopsOrchard(error.to_string())));
        return;
    }
    report.add("configure", expected, without_config(setup).await);

    let expected = "answers an unknown method with `unknown_method` and continues";
    report.add("unknown method", expected, unknown_method(setup).await);
    let expected = "answers an unknown action with `unknown_action` and continues";
    report.add("unknown action", expected, unknown_action(setup).await);
    report.add("not configured", "refuses actions before it is configured", unconfigured(setup).await);

    let expected = "reads a request sent in pieces, and two requests sent at once";
    report.add("pieces", expected, split_and_joined_requests(setup).await);
    report.add(
        "large request",
        "reads a request of 1 MiB",
        string_attribute(setup, &"a".repeat(1024 * 1024)).await,
    );
    report.add("large id", "returns the id of the request unchanged", large_id(setup).await);
    report.add("more members", "ignores unknown fields", unknown_fields(setup).await);
    report.add("undo request", "accepts the field `undo` in a request", undo_request(setup).await);
    let separators = "a\u{2028}b\u{2029}c\u{85}d\u{c}e\u{1f600}\"\\\n";
    report.add(
        "text",
        "accepts Unicode line separators in strings",
        string_attribute(setup, separators).await,
    );

    for (action, attrs) in &setup.tries {
        let expected = "executes the action, returns the declared outputs, and undoes it";
        report.add("try", expected, try_action(setup, action, attrs).await);
    }

    report.add("shutdown", "responds, and exits with status 0 within 5 seconds", shutdown(setup).await);
    report.add(
        "end of input",
        "exits within 5 seconds when its standard input is closed",
        end_of_input(setup).await,
    );
    run_extensions(setup, report).await;
}

/// Every provider refuses this call, so it changes nothing.
fn harmless_call() -> Call {
    execute(NO_SUCH_ACTION, Members::new())
}

fn execute(action: &str, attrs: Members) -> Call {
    Call::Execute(Execute { action: action.to_owned(), attrs, ..Execute::default() })
}

/// Checks that the provider still responds, then returns `outcome`.
async fn still_answers(setup: &CheckSetup, process: &mut TestedProcess, outcome: CaseOutcome) -> CaseResult {
    let answer = process.ask(harmless_call(), setup.timeout).await;
    let answer = answer.map_err(|error| format!("the next request failed: {error}"))?;

    if let Some(id) = process.unrequested_ids().first() {
        return Err(CaseOutcome::StopsOrchard(format!(
            "the provider answered request {id}, which was never sent"
        )));
    }
    // Orchard takes the next line for the response, so a stray line would confuse it.
    process.check_lines()?;

    match answer {
        Body::Error(_) => Ok(outcome),
        Body::Result(_) => Err(CaseOutcome::Violation(format!(
            "the provider reported success for the nonexistent action `{NO_SUCH_ACTION}`"
        ))),
    }
}

/// The outcome for a response that should be an error with this code.
fn judge_error_code(body: Body, expected: &ErrorCode) -> CaseResult {
    match body {
        Body::Error(error) if error.code == *expected => Ok(CaseOutcome::Good),
        Body::Error(error) => Ok(CaseOutcome::MinorDeviation(format!(
            "the error code is `{}`, but should be `{}`",
            error.code,
            expected.as_str()
        ))),
        Body::Result(_) => {
            Err(CaseOutcome::Violation("the provider returned a result instead of an error".to_owned()))
        }
    }
}

/// Builds a request for any method, even an unknown one.
fn raw_request(process: &mut TestedProcess, method: &str, params: &str) -> (CallId, Vec<u8>) {
    let id = process.next_id();
    (id, format!("{{\"id\":{id},\"method\":\"{method}\",\"params\":{params}}}\n").into_bytes())
}

/// Orchard leaves out an empty `config`, so a provider without settings or extensions must accept that.
async fn without_config(setup: &CheckSetup) -> CaseResult {
    if !setup.config.is_empty() || setup.hello.is_some() {
        return Ok(CaseOutcome::Good);
    }

    let mut process = setup.start_described().await?;
    let (id, frame) = raw_request(&mut process, "configure", "{}");
    let body = process.exchange(&[&frame], id, setup.timeout).await.map_err(|error| error.to_string());
    let result = body.and_then(|body| body.configure().map_err(|error| error.to_string()));
    result.map_err(|error| {
        CaseOutcome::StopsOrchard(format!(
            "`configure` fails if the empty field `config` is omitted: {error}"
        ))
    })?;
    Ok(CaseOutcome::Good)
}

async fn unknown_method(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    let (id, frame) = raw_request(&mut process, "x/no_such_method", "{}");
    let body = process.exchange(&[&frame], id, setup.timeout).await?;
    let outcome = judge_error_code(body, &ErrorCode::UnknownMethod)?;
    still_answers(setup, &mut process, outcome).await
}

async fn unknown_action(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    let body = process.ask(harmless_call(), setup.timeout).await?;
    let outcome = judge_error_code(body, &ErrorCode::UnknownAction)?;
    still_answers(setup, &mut process, outcome).await
}

async fn unconfigured(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_described().await?;
    match process.ask(harmless_call(), setup.timeout).await? {
        Body::Error(_) => Ok(CaseOutcome::Good),
        Body::Result(_) => {
            Err(CaseOutcome::Violation("the provider reported success before it was configured".to_owned()))
        }
    }
}

/// Sends a request byte by byte, and then two in one write if the provider takes concurrent calls.
async fn split_and_joined_requests(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    let (id, frame) = process.frame(harmless_call())?;
    let bytes: Vec<&[u8]> = frame.chunks(1).collect();
    process.exchange(&bytes, id, setup.timeout).await?;

    let is_sequential = setup.hello.as_ref().is_none_or(|hello| hello.max_in_flight < 2);
    if is_sequential {
        return still_answers(setup, &mut process, CaseOutcome::Good).await;
    }

    let (first, mut both) = process.frame(harmless_call())?;
    let (second, frame) = process.frame(harmless_call())?;
    both.extend_from_slice(&frame);
    process.exchange(&[&both], first, setup.timeout).await?;
    process
        .exchange(&[], second, setup.timeout)
        .await
        .map_err(|error| format!("the second of two requests in a single write failed: {error}"))?;
    still_answers(setup, &mut process, CaseOutcome::Good).await
}

/// Sends an attribute with this value.
async fn string_attribute(setup: &CheckSetup, value: &str) -> CaseResult {
    let mut process = setup.start_configured().await?;
    let attrs = Members::from([("x".to_owned(), Value::from(value))]);
    process.ask(execute(NO_SUCH_ACTION, attrs), setup.timeout).await?;
    still_answers(setup, &mut process, CaseOutcome::Good).await
}

async fn large_id(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    // 2^53 + 1, which a 64-bit float can't represent.
    let id = CallId(9_007_199_254_740_993);
    let frame = encode(&Request { id, call: harmless_call() }, &LIMITS).map_err(|error| error.to_string())?;

    match process.exchange(&[&frame], id, setup.timeout).await {
        Ok(_) => still_answers(setup, &mut process, CaseOutcome::Good).await,
        Err(error) => match process.unrequested_ids().first() {
            Some(other) => {
                Err(CaseOutcome::Violation(format!("the provider answered request {id} with the id {other}")))
            }
            None => Err(error.into()),
        },
    }
}

async fn unknown_fields(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    let params = format!("{{\"action\":\"{NO_SUCH_ACTION}\",\"attrs\":{{}},\"x_later\":{{\"a\":[1]}}}}");
    let (id, frame) = raw_request(&mut process, "execute", &params);
    match process.exchange(&[&frame], id, setup.timeout).await? {
        Body::Error(error) if error.code == ErrorCode::InvalidRequest => {
            Err(CaseOutcome::Violation(format!("the provider rejects unknown fields: {}", error.message)))
        }
        _ => still_answers(setup, &mut process, CaseOutcome::Good).await,
    }
}

async fn undo_request(setup: &CheckSetup) -> CaseResult {
    const HINT: &str = "make it accept an object there, or set `compat.undo: never` for this provider";
    let is_refusal =
        |body: &Body| matches!(body, Body::Error(error) if error.code == ErrorCode::InvalidRequest);

    // Try without `undo` first, to tell whether that field is the cause of a refusal.
    let mut process = setup.start_configured().await?;
    let is_always_refused = is_refusal(&process.ask(harmless_call(), setup.timeout).await?);

    let call = Execute { action: NO_SUCH_ACTION.to_owned(), undo: UndoRequest::Auto, ..Execute::default() };
    let body = process.ask(Call::Execute(call), setup.timeout).await;
    let body = body.map_err(|error| CaseOutcome::StopsOrchard(format!("{error}; {HINT}")))?;

    if is_refusal(&body) && !is_always_refused {
        return Err(CaseOutcome::StopsOrchard(format!("the provider rejects the field `undo`; {HINT}")));
    }
    still_answers(setup, &mut process, CaseOutcome::Good).await
}

/// Executes an action that the user has named with `--try`, and its undo. `Always` goes first, because with
/// `Auto` a provider may leave the effect in place.
async fn try_action(setup: &CheckSetup, action: &str, attrs: &Members) -> CaseResult {
    let declared = setup
        .schema
        .actions
        .get(action)
        .ok_or_else(|| format!("the action `{action}` is not declared in the schema"))?;
    let attrs = declared.attrs.check(attrs).map_err(|errors| {
        format!("the attributes of `{action}` do not match the schema: {}", ValidationError::join(&errors))
    })?;
    let attrs = declared.attrs.write(attrs);

    let mut process = setup.start_configured().await?;
    let mut warnings = Vec::new();
    let mut deviations = Vec::new();
    for undo in [UndoRequest::Always, UndoRequest::Auto] {
        let call = Execute { action: action.to_owned(), attrs: attrs.clone(), undo, context: None };
        let body = process
            .ask(Call::Execute(call), setup.timeout)
            .await
            .map_err(|error| CaseOutcome::StopsOrchard(error.to_string()))?;
        let done = body.execute().map_err(|error| {
            let why = format!("`{action}`: {error}");
            // A host code means that the response was invalid, and not that the provider reported a failure.
            if error.host_code().is_some() {
                CaseOutcome::StopsOrchard(why)
            } else {
                CaseOutcome::Violation(why)
            }
        })?;
        process.check_lines()?;
        warnings.extend(done.warnings);

        declared.read_outputs(&done.value.outputs).map_err(|complaints| {
            CaseOutcome::StopsOrchard(format!(
                "the outputs do not match the schema: {}",
                ValidationError::join(&complaints)
            ))
        })?;

        let Some(undo) = done.value.undo else {
            if declared.returns_undo == Some(true) {
                deviations.push(
                    "the schema declares that the action can be undone, but the provider returned no undo \
                    action"
                        .to_owned(),
                );
            }
            // Don't execute it again, because it couldn't be undone.
            break;
        };
        execute_undo(setup, &mut process, undo).await?;
    }

    Ok(outcome_of_deviations(&warnings, deviations))
}

/// Checks an undo that the provider has returned against its schema, and executes it.
async fn execute_undo(
    setup: &CheckSetup,
    process: &mut TestedProcess,
    mut undo: Invocation,
) -> Result<(), CaseOutcome> {
    if let Some(warning) = setup.schema.read_undo(&mut undo) {
        return Err(CaseOutcome::StopsOrchard(warning.to_string()));
    }

    let Invocation { action: undo_action, attrs } = setup.schema.write_undo(undo);
    let answer = process.ask(execute(&undo_action, attrs), setup.timeout).await?;
    // `not_found` counts as undone, because nothing is left to remove.
    if let Err(error) = answer.execute()
        && !error.code.is_undone()
    {
        return Err(CaseOutcome::Violation(format!("the undo action `{undo_action}` failed: {error}")));
    }
    Ok(())
}

async fn shutdown(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    process.ask(Call::Shutdown, EXIT_TIMEOUT).await?.shutdown().map_err(|error| error.to_string())?;

    match process.end(EXIT_TIMEOUT).await? {
        TestedExit::Success => Ok(CaseOutcome::Good),
        TestedExit::Other(other) => Ok(CaseOutcome::MinorDeviation(format!("the provider {other}"))),
    }
}

async fn end_of_input(setup: &CheckSetup) -> CaseResult {
    setup.start_configured().await?.end(EXIT_TIMEOUT).await?;
    Ok(CaseOutcome::Good)
}

/// The test cases for the protocol extensions that the provider declares.
async fn run_extensions(setup: &CheckSetup, report: &mut CheckReport) {
    let has = |extension| setup.hello.as_ref().is_some_and(|hello| hello.has(extension));
    let skipped = || -> CaseResult { Ok(CaseOutcome::Skipped("not declared".to_owned())) };

    let result = if has(Extension::MaxInFlight) { in_flight(setup).await } else { skipped() };
    report.add("in flight", "handles as many concurrent calls as it declares", result);

    let result = if has(Extension::Ping) { ping(setup).await } else { skipped() };
    report.add("ping", "answers pings", result);

    let result = if has(Extension::Cancel) { cancel(setup).await } else { skipped() };
    report.add("cancel", "ignores the cancellation of an unknown call, and does not answer it", result);

    let result = if has(Extension::Lookup) { lookup(setup).await } else { skipped() };
    report.add("lookup", "returns `absent` for an unknown key", result);

    let result = if has(Extension::Validate) { validate(setup).await } else { skipped() };
    report.add("validate", "validates attributes without executing the action", result);
}

async fn in_flight(setup: &CheckSetup) -> CaseResult {
    let max_in_flight = setup.hello.as_ref().map_or(1, |hello| hello.max_in_flight);
    let mut process = setup.start_configured().await?;

    let mut ids = Vec::new();
    let mut frames = Vec::new();
    for _ in 0..max_in_flight {
        let (id, frame) = process.frame(harmless_call())?;
        ids.push(id);
        frames.extend_from_slice(&frame);
    }
    process.write(&frames).await?;

    let deadline = Instant::now() + setup.timeout;
    for id in ids {
        process
            .answer(id, deadline)
            .await
            .map_err(|error| format!("with {max_in_flight} concurrent calls: {error}"))?;
    }
    still_answers(setup, &mut process, CaseOutcome::Good).await
}

async fn ping(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    process.ask(Call::Ping, setup.timeout).await?.ping().map_err(|error| error.to_string())?;
    still_answers(setup, &mut process, CaseOutcome::Good).await
}

async fn cancel(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    let (id, frame) = process.frame(harmless_call())?;
    process.exchange(&[&frame], id, setup.timeout).await?;

    let late = Cancel { id, reason: "cancelled".to_owned(), grace_ms: 10_000 };
    let frame = encode_cancel(&late, &LIMITS).map_err(|error| error.to_string())?;
    process.write(&frame).await?;
    still_answers(setup, &mut process, CaseOutcome::Good).await
}

async fn lookup(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    let key = "quartermaster-check/never".to_owned();
    let reply = process.ask(Call::Lookup { key }, setup.timeout).await?;
    match reply.lookup().map_err(|error| error.to_string())?.value {
        LookupResult::Absent => still_answers(setup, &mut process, CaseOutcome::Good).await,
        _ => Err(CaseOutcome::Violation(
            "the provider did not return `absent` for a key that was never used".to_owned(),
        )),
    }
}

async fn validate(setup: &CheckSetup) -> CaseResult {
    let mut process = setup.start_configured().await?;
    let Some(action) = setup.schema.actions.keys().next() else { return Ok(CaseOutcome::Good) };
    let call = Validate { action: action.clone(), ..Validate::default() };
    process.ask(Call::Validate(call), setup.timeout).await?.validate().map_err(|error| error.to_string())?;
    still_answers(setup, &mut process, CaseOutcome::Good).await
}

#[cfg(test)]
mod tests {
    use quartermaster_kit::provider::{SchemaError, SchemaFault};

    use super::*;

    #[test]
    fn only_schema_faults_in_extensions_spare_orchard() {
        let schema = |place: &str| {
            let fault = SchemaFault { place: place.to_owned(), message: "not like a.x_b".to_owned() };
            ProviderError::from(SchemaError::Faults(vec![fault]))
        };
        let stops = |error: &ProviderError| {
            matches!(outcome_of_bad_schema(error, String::new()), CaseOutcome::StopsOrchard(_))
        };

        assert!(!stops(&schema("actions.add.x_undo")));
        assert!(stops(&schema("actions.add.attrs")));
        for detail in ["", "x_table: not found"] {
            assert!(stops(&ProviderError::new(ErrorCode::InternalError, "failed").with_detail(detail)));
        }
    }
}
