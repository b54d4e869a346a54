//! Keeps the site's admins and readers in the action policies of rules.yaml, however that file is laid out.
//!
//! An action policy tells a Choria server who may run which action. Its lines have fields separated by tabs: `allow`
//! or `deny`, callers such as `choria=ann`, actions, facts and classes. They are edited as text, so the rest of the
//! file stays as the operator wrote it.
//!
//! Admins may call everything, and readers only the actions in `READ_ONLY_ACTIONS`. Servers get these policies when
//! they are provisioned.

use regex::{Captures, Regex};

use super::Description;

/// The actions of Choria's agent `rpcutil` that change nothing and show no configuration.
const READ_ONLY_ACTIONS: &str =
    "ping inventory get_fact get_facts agent_inventory collective_info daemon_stats";
/// Stands for all admins in the rules, so a line with it needs no edit when they change.
pub(super) const ALL_ADMINS: &str = "${fleet.admins}";
/// The same for all readers. Rules that have it get no line with the names of readers.
pub(super) const ALL_READERS: &str = "${fleet.readers}";
/// The caller of a line that has lost all its callers and can't be removed. No client has this name.
const NOBODY: &str = "choria=nobody";
/// The start of a policy's line. Tabs are escaped in a quoted string, and not in a block.
///
/// `rest` is all that is matched after the callers. `anywhere` only matches if facts and classes are `*`, and
/// `end` is the line break or the closing quote after them.
const LINE: &str = concat!(
    r"(?m)(?<indent>^ +)?(?<verb>allow|deny)(?<tab>(?:\\t|\t)+)(?<callers>[^\t\r\n\\]+)",
    r"(?<rest>(?:\\t|\t)+(?<actions>[^\t\r\n\\]+)(?<anywhere>(?:(?:\\t|\t)+\*){1,2}(?<end>\\n|\r?\n|\x22))?)",
);

/// The caller IDs of these operators, sorted.
fn caller_ids(site: &Description, names: &[String]) -> Vec<String> {
    let mut ids: Vec<_> = names.iter().map(|name| format!("choria={}", site.caller(name))).collect();
    ids.sort();
    ids
}

/// The line that lets the readers read; empty without readers.
fn readers_line(site: &Description, indent: &str, tab: &str, end: &str) -> String {
    if site.readers.is_empty() {
        return String::new();
    }
    format!(
        "{indent}allow{tab}{}{tab}{READ_ONLY_ACTIONS}{tab}*{tab}*{end}",
        caller_ids(site, &site.readers).join(" ")
    )
}

/// The line that lets Quartermaster read the facts of running servers, escaped for a string in double quotes.
pub(super) fn facts_line(site: &Description) -> String {
    format!(r"allow\tchoria={}\tinventory\t*\t*\n", site.caller("quartermaster"))
}

/// The policy of a new site directory, escaped in the same way. It works on both kinds of network.
/// One that 0.6.0 created names its readers.
pub(super) fn policy_with_references(site: &Description, refers_to_readers: bool) -> String {
    let readers = if refers_to_readers {
        format!(r"allow\t{ALL_READERS}\t{READ_ONLY_ACTIONS}\t*\t*\n")
    } else {
        readers_line(site, "", r"\t", r"\n")
    };
    let facts = r"allow\t${fleet.callers}\tinventory\t*\t*\n";
    format!(r"policy default deny\n{facts}{readers}allow\t{ALL_ADMINS}\t*\t*\t*\n")
}

/// The same policy with all names written out.
pub(super) fn default_policy(site: &Description) -> String {
    let facts = facts_line(site);
    let readers = readers_line(site, "", r"\t", r"\n");
    format!(
        r"policy default deny\n{facts}{readers}allow\t{}\t*\t*\t*\n",
        caller_ids(site, &site.admins).join(" ")
    )
}

/// Returns the rules with the operators of `after` instead of those of `before`.
///
/// A line that names all admins, or all readers, also gets the new ones. An operator who has lost a role is removed
/// from every line that allows something. The first readers get a line wherever the admins may do everything. A renamed
/// operator keeps all lines.
pub(super) fn update(
    rules: &str,
    before: &Description,
    after: &Description,
    renames: &[(String, String)],
) -> String {
    let Ok(line) = Regex::new(LINE) else { return rules.to_owned() };
    let Ok(caller) = Regex::new("choria=([A-Za-z0-9._-]+)") else { return rules.to_owned() };

    // Renames also apply to `before`, so that they don't look like a removal and an addition.
    let mut rules = rules.to_owned();
    let mut before = before.clone();
    for (old, new) in renames {
        let rename = |found: &Captures<'_>| {
            let (whole, [name]) = found.extract();
            if name == after.caller(old) { format!("choria={}", after.caller(new)) } else { whole.to_owned() }
        };
        rules = caller.replace_all(&rules, rename).into_owned();

        for name in before.admins.iter_mut().chain(&mut before.readers) {
            if name.as_str() == old.as_str() {
                name.clone_from(new);
            }
        }
    }

    let adds_readers = before.readers.is_empty() && !rules.contains(ALL_READERS);
    line.replace_all(&rules, |found: &Captures<'_>| update_line(found, &before, after, adds_readers))
        .into_owned()
}

/// Returns what replaces one match of [`LINE`].
fn update_line(line: &Captures<'_>, before: &Description, after: &Description, adds_readers: bool) -> String {
    let part = |name| line.name(name).map_or("", |found| found.as_str());
    let [indent, verb, tab, rest, end] = ["indent", "verb", "tab", "rest", "end"].map(part);
    let listed_callers: Vec<String> = part("callers").split(' ').map(str::to_owned).collect();
    let lists_all = |group: &[String]| {
        !group.is_empty() && caller_ids(before, group).iter().all(|id| listed_callers.contains(id))
    };

    // A line that allows more than reading may be a personal grant to the only reader, so new readers don't
    // inherit it. They do inherit what is denied.
    let is_for_readers =
        lists_all(&before.readers) && (part("actions") == READ_ONLY_ACTIONS || verb == "deny");
    let refers_to_admins = listed_callers.iter().any(|caller| caller == ALL_ADMINS);
    let lists_admins = !refers_to_admins && lists_all(&before.admins);

    // The line gets the present members of the groups that it is for, followed by its other callers.
    let mut callers = Vec::new();
    let mut other_callers = listed_callers.clone();
    for (old, new, is_for_group) in
        [(&before.admins, &after.admins, lists_admins), (&before.readers, &after.readers, is_for_readers)]
    {
        let old = caller_ids(before, old);
        let new = caller_ids(after, new);
        if is_for_group {
            other_callers.retain(|id| !old.contains(id) && !new.contains(id));
            callers.extend(new);
        } else if verb == "allow" {
            other_callers.retain(|id| !old.contains(id) || new.contains(id));
        }
    }
    callers.append(&mut other_callers);

    // A line without callers can only be removed if the match includes its line break.
    let includes_line_break = !end.is_empty() && end != "\"";
    if callers.is_empty() && includes_line_break {
        return String::new();
    }
    let callers = if callers.is_empty() { NOBODY.to_owned() } else { callers.join(" ") };

    let allows_all = verb == "allow" && part("actions") == "*" && !part("anywhere").is_empty();
    let readers = if (refers_to_admins || lists_admins) && allows_all && adds_readers {
        readers_line(after, indent, tab, if includes_line_break { end } else { r"\n" })
    } else {
        String::new()
    };
    format!("{readers}{indent}{verb}{tab}{callers}{rest}")
}

/// Tells the operator what [`update`] could not do in these rules.
pub(super) fn advice(rules: &str, before: &Description, after: &Description) -> Vec<String> {
    // `choria=ann` must not be found in `choria=anna`.
    let is_named = |id: &String| {
        let continues = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        rules.split(id.as_str()).skip(1).any(|rest| !rest.starts_with(continues))
    };
    let old = caller_ids(before, &[before.admins.as_slice(), &before.readers].concat());
    let new = caller_ids(after, &[after.admins.as_slice(), &after.readers].concat());

    let mut advice = Vec::new();
    let groups = [(ALL_ADMINS, &after.admins), (ALL_READERS, &after.readers)].into_iter();
    let referred_to = groups.filter(|(reference, _)| rules.contains(reference));
    let by_reference: Vec<_> = referred_to.flat_map(|(_, names)| caller_ids(after, names)).collect();
    for id in new.iter().filter(|id| !is_named(id) && !by_reference.contains(id)) {
        let policy = default_policy(after);
        advice.push(format!(
            "No action policy in rules.yaml mentions the caller {id}. Add the caller yourself, \
             for example:\n  \"{policy}\""
        ));
    }
    for id in old.iter().filter(|id| !new.contains(id) && is_named(id)) {
        advice.push(format!(
            "rules.yaml still mentions {id}, who is no longer an admin or reader. Remove that \
             caller yourself."
        ));
    }

    let admits_everybody = [r"allow\t*", "allow\t*", "default allow"].iter().any(|all| rules.contains(all));
    if admits_everybody && !after.readers.is_empty() {
        advice.push(
            "An action policy in rules.yaml allows every caller, so readers can use its actions too."
                .to_owned(),
        );
    }
    advice
}
