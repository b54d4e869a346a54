//! Expands the hosts of an Ansible inventory that have ranges and ports, such as
//! `web[01:20].example.net:2222`.
//!
//! `AnsibleInventory::add_hosts` calls this for every host entry. The size of a range is checked against a limit
//! before it is expanded, so a typing mistake can't exhaust memory.

const LETTERS: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// Maximum length of a pattern, in bytes.
const MAX_PATTERN: usize = 300;

/// Splits `host:port`. Returns the whole pattern if it has no port.
pub(super) fn split_port(pattern: &str) -> (&str, Option<u64>) {
    let Some((host, port)) = pattern.rsplit_once(':') else { return (pattern, None) };
    let Ok(port) = port.parse() else { return (pattern, None) };

    // An address of IPv6 only has a port if it is in brackets.
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) if !address.contains(']') => (address, Some(port)),
        _ if host.split('[').next().is_some_and(|start| start.contains(':')) => (pattern, None),
        _ => (host, Some(port)),
    }
}

/// The hosts of a pattern. `None` if the pattern is invalid, or its ranges give more than `limit` hosts.
pub(super) fn expand(pattern: &str, limit: usize) -> Option<Vec<String>> {
    if pattern.len() > MAX_PATTERN || pattern.ends_with(':') {
        return None;
    }
    let Some((head, rest)) = pattern.split_once('[') else { return Some(vec![pattern.to_owned()]) };

    let (bounds, tail) = rest.split_once(']')?;
    let middles = range(bounds, limit)?;
    let tails = expand(tail, limit.checked_div(middles.len())?)?;

    let hosts =
        middles.iter().flat_map(|middle| tails.iter().map(move |tail| format!("{head}{middle}{tail}")));
    Some(hosts.collect())
}

/// Expands `first:last` or `first:last:step`. The bounds are letters or numbers, and are both included.
fn range(bounds: &str, limit: usize) -> Option<Vec<String>> {
    let (first, rest) = bounds.split_once(':')?;
    let (last, step) = rest.split_once(':').unwrap_or((rest, "1"));
    let first = if first.is_empty() { "0" } else { first };
    let step = step.parse().ok().filter(|step: &usize| *step > 0)?;

    if first.len() == 1
        && last.len() == 1
        && let Some((from, to)) = LETTERS.find(first).zip(LETTERS.find(last))
    {
        let letters: Vec<_> = LETTERS.get(from..=to)?.chars().step_by(step).map(String::from).collect();
        return (letters.len() <= limit).then_some(letters);
    }

    let is_padded = first.len() > 1 && first.starts_with('0');
    if is_padded && first.len() != last.len() {
        return None;
    }
    let width = if is_padded { first.len() } else { 0 };

    let from: usize = first.parse().ok()?;
    let to: usize = last.parse().ok()?;
    let fits = to.checked_sub(from)? / step < limit;
    fits.then(|| (from..=to).step_by(step).map(|number| format!("{number:0width$}")).collect())
}
