//! Names the replacements of filter values that were removed. The command line, request validation and the web UI
//! refuse such a value with this message, so that the author of a script sees what to change.

/// The field of a request, its removed value, and the fix.
const REMOVED: [(&str, &str, &str); 7] = [
    ("state", "in_flight", "use `provisioning`"),
    ("state", "held", "use `restarting` or `serving`"),
    ("state", "cooling", "use `retrying` or `deferred`"),
    ("state", "gave_up", "use `failed`"),
    ("state", "done", "use `unconfirmed`"),
    ("state", "known", "read `turned_away_total` in the output of `quartermaster status --json`"),
    ("cause", "take_back", "use `undo`"),
];

/// The removed values of a field.
pub(crate) fn values(field: &str) -> impl Iterator<Item = &'static str> {
    REMOVED.into_iter().filter(move |(of, ..)| *of == field).map(|(_, value, _)| value)
}

/// The error message, if this value of the field was removed.
pub(crate) fn refusal(field: &str, value: &str) -> Option<String> {
    let (.., fix) = REMOVED.into_iter().find(|(of, removed, _)| (*of, *removed) == (field, value))?;
    Some(format!("the {field} `{value}` was removed: {fix}"))
}
