//! Templates at and beyond the limits, with both sets of rules.

use super::ansible::calls_of_all_builtins;
use super::{JinjaError, JinjaRun, JinjaTemplate};
use crate::archive::Templates;

#[derive(Clone, Copy, Debug)]
pub(super) enum Rules {
    Ansible,
    Earlier,
}

pub(super) const BOTH: &[Rules] = &[Rules::Ansible, Rules::Earlier];
pub(super) const ANSIBLE: &[Rules] = &[Rules::Ansible];
pub(super) const EARLIER: &[Rules] = &[Rules::Earlier];

const DEEP: &str = "nested too deeply";
const LARGE: &str = "larger than";

pub(super) fn parsed(rules: Rules, template: &str) -> Result<JinjaTemplate, JinjaError> {
    match rules {
        Rules::Ansible => JinjaTemplate::parse("t", template.as_bytes(), &Templates::new()),
        Rules::Earlier => JinjaTemplate::parse_earlier(template.as_bytes()),
    }
}

fn rendered(rules: Rules, template: &str) -> Result<String, JinjaError> {
    let parsed = parsed(rules, template)?;
    let content = parsed.render(&[])?;
    parsed.split(&[], &content)?;
    Ok(String::from_utf8(content).unwrap())
}

/// The error must have these words, and the line of the template.
fn assert_refused(all_rules: &[Rules], template: &str, words: &str) {
    for rules in all_rules {
        let error = rendered(*rules, &format!("a\n{template}")).map(|text| text.len()).unwrap_err();
        let is_right = error.line == 2 && error.what.contains(words);
        assert!(is_right, "{rules:?}, {template:.200}: {error}");
    }
}

/// Sets `n.a` to `first`, then to `next` in each round, and ends with `last`.
fn repeated(first: &str, next: &str, rounds: usize, last: &str) -> String {
    let start = format!("{{% set n = namespace(a={first}) %}}");
    format!("{start}{{% for i in range({rounds}) %}}{{% set n.a = {next} %}}{{% endfor %}}{last}")
}

fn branches(count: usize, inner: &str) -> String {
    format!("{{% if 0 %}}{}{{% else %}}{inner}{{% endif %}}", "{% elif 0 %}".repeat(count))
}

/// Makes `n.a` and `n.b` loops, each of which has the one before as its `previtem`.
fn chains_of_loops(rounds: usize) -> String {
    let link = |name| format!("{{% for x in [{name}] %}}{{% set {name} = loop %}}{{% endfor %}}");
    let links = ["n.a", "n.b"].map(link).concat();
    format!("{{% set n = namespace(a=1, b=1) %}}{{% for i in range({rounds}) %}}{links}{{% endfor %}}")
}

#[test]
fn long_chains_are_refused() {
    for link in
        ["+1", "~1", "**1", " or 1", "|abs", " is odd", ".a", "[0]", "[:]", "()", " if 1", " if 1 else 1"]
    {
        assert_refused(BOTH, &format!("{{{{ 1 {} }}}}", link.repeat(100_000)), "10,000 tokens");
    }
    for prefix in ["-", "not ", "(", "[", "{1:"] {
        assert_refused(BOTH, &format!("{{{{ {}1 }}}}", prefix.repeat(100_000)), "10,000 tokens");
    }

    let sum = "+1".repeat(4_000);
    for (template, words) in [
        (format!("{{{{ [[[1{sum}, 1]{sum}, 1]{sum}, 1] }}}}"), "10,000 tokens"),
        (format!("{{% set {}a = 1 %}}", "(".repeat(100_000)), "10,000 tokens"),
        (format!("{{% set a{} = 1 %}}", ".a".repeat(100_000)), "10,000 tokens"),
        (branches(20_000, ""), "10,000 `elif`"),
        (branches(6_000, &branches(6_000, "")), "10,000 `elif`"),
        ("{% if 1 %}".repeat(20_000), "recursion limit"),
    ] {
        assert_refused(BOTH, &template, words);
    }
}

#[test]
fn deep_values_are_refused() {
    let ring = "{% set a = namespace() %}{% set b = namespace() %}{% set a.a = a %}{% set b.a = b %}";
    let held = "{% set a = namespace(a=1) %}{% set list = [0] + [[a]] %}";
    let downwards = "{% set n = namespace(a=namespace()) %}{% set top = n.a %}{% for i in range(9999) %}\
        {% set next = namespace() %}{% set last = n.a %}{% set last.a = next %}{% set n.a = next %}\
        {% endfor %}";
    let stores_loop = |items: &str| {
        format!(
            "{{% for b in {items} %}}{{% if loop.first %}}{{% set a.a = loop %}}{{% endif %}}{{% endfor %}}"
        )
    };
    let chain_of_stored_loops = "{% set n = namespace(a=namespace()) %}{% for i in range(999) %}\
        {% set next = namespace() %}{% for x in [[[[[[[[[next]]]]]]]]] %}\
        {% set last = n.a %}{% set last.a = loop %}{% set n.a = next %}{% endfor %}{% endfor %}";

    for (rules, template, words) in [
        (BOTH, repeated("1", "[n.a]", 99_999, ""), DEEP),
        (BOTH, repeated("1", "{'a': n.a}", 99_999, ""), DEEP),
        (BOTH, repeated("1", "namespace(a=n.a)", 99_999, ""), DEEP),
        (BOTH, repeated("[1]", "n.a | batch(1)", 99_999, ""), DEEP),
        (BOTH, repeated("[1]", "n.a | zip([1])", 99_999, ""), DEEP),
        (BOTH, format!("{}{{{{ n.a == n.b }}}}", chains_of_loops(200)), DEEP),
        (BOTH, format!("{ring}{{% for x in [1] %}}{{{{ loop.changed([loop, a]) }}}}{{% endfor %}}"), DEEP),
        (EARLIER, format!("{held}{{% set a.a = list %}}"), DEEP),
        (
            EARLIER,
            "{% set a = namespace() %}{% set list = [a | items] %}{% set a.a = list %}".to_owned(),
            DEEP,
        ),
        // The loop shows the namespace at once, in a later round, or after its end.
        (EARLIER, format!("{held}{}", stores_loop("list")), DEEP),
        (EARLIER, format!("{held}{}", stores_loop("[0, 0, 0, a, 0, 0]")), DEEP),
        (EARLIER, format!("{held}{}", stores_loop("[a]")), DEEP),
        (EARLIER, chain_of_stored_loops.to_owned(), DEEP),
        (BOTH, format!("{ring}{{{{ a == b }}}}"), DEEP),
        (BOTH, format!("{downwards}{{{{ [top] | sort }}}}"), DEEP),
        (BOTH, "{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}".to_owned(), "recursion limit"),
        (BOTH, "{% for a in [1] recursive %}{{ loop([1]) }}{% endfor %}".to_owned(), "recursion limit"),
        (BOTH, "{{ 'a' | map(*(['map'] * 99999)) }}".to_owned(), "100 arguments"),
        (ANSIBLE, "{% set a = [[[]]] %}{% do a[0][0].append({'k': a}) %}".to_owned(), DEEP),
        (ANSIBLE, "{% set a = {} %}{% do a.update(k=[a] | batch(1)) %}".to_owned(), DEEP),
        (ANSIBLE, "{{ ('[' * 99999) | from_json }}".to_owned(), "not JSON"),
        (ANSIBLE, "{{ ('- ' * 99999) | from_yaml }}".to_owned(), "not YAML"),
    ] {
        assert_refused(rules, &template, words);
    }
}

#[test]
fn large_values_are_refused() {
    let text = "{% set s = 'x' * 4000000 %}";
    for (rules, expression, words) in [
        (BOTH, "'%9999999999d' | format(1)", "fields of a format"),
        (BOTH, "'%.9999999999f' | format(1)", "fields of a format"),
        (BOTH, "('%(a)s' * 9999) | format(a=s)", "fields of a format"),
        (BOTH, "([s] * 9999) | join", LARGE),
        (BOTH, "(['x' * 999] * 99999999) ~ ''", LARGE),
        (BOTH, "s | replace('x', s)", "M"),
        (BOTH, "range(9999999999)", "range has too many elements"),
        (ANSIBLE, "'%(a%b)9999999999d' % {'a%b': 1}", "fields of a format"),
        (ANSIBLE, "'{:9999999999}'.format(1)", "fields of a format"),
        (ANSIBLE, "'{:}<9999999999}'.format(1)", "fields of a format"),
        (ANSIBLE, "('{0}' * 9999).format(s)", "fields of a format"),
        (ANSIBLE, "'a'.zfill(9999999999)", LARGE),
        (ANSIBLE, "'a' | center(9999999999)", LARGE),
        (ANSIBLE, "'a' | indent(9999999999)", LARGE),
        (ANSIBLE, "'a' | comment(prefix_count=8000000)", LARGE),
        (ANSIBLE, "[1] | to_json(indent=9999999999)", LARGE),
        (ANSIBLE, "[1] | batch(9999999999, 0)", LARGE),
        (ANSIBLE, "range(99999) | zip_longest(*([[]] * 9999))", LARGE),
        (ANSIBLE, "range(99999) | product(*([[1]] * 9999))", "M"),
        (ANSIBLE, "s | chain(s, s, s)", LARGE),
        (ANSIBLE, "dict(*s)", LARGE),
        (ANSIBLE, "s | regex_search('(.*)', *(['\\\\1'] * 9999))", LARGE),
        (ANSIBLE, "'a' is match(s)", "256 KiB"),
        (ANSIBLE, "range(9999) | map('extract', {}) | map('default', s) | map('split', 'y')", LARGE),
        (ANSIBLE, &["([s] * 15) | map('split', 'y') | count"; 3].join(" + "), "128 MiB"),
        (ANSIBLE, "'y' in [s] * 9999", LARGE),
        (ANSIBLE, "9 ** 9999999999", "out of range"),
        (EARLIER, "(s ~ s ~ s) | split('x')", LARGE),
        (EARLIER, "(s ~ s ~ s) | urlencode", LARGE),
    ] {
        assert_refused(rules, &format!("{text}{{{{ {expression} }}}}"), words);
    }

    let large_block = format!("{{% for i in range(99999) %}}{}{{% endfor %}}", "x".repeat(9_999));
    for (rules, template, words) in [
        (BOTH, repeated("'x' * 9999", "[n.a, n.a]", 60, "{{ n.a | string }}"), LARGE),
        (BOTH, repeated("['x' * 9999]", "n.a + n.a", 60, "{{ n.a | join }}"), LARGE),
        (EARLIER, large_block.clone(), "64 MB"),
        (ANSIBLE, large_block, "128 MiB"),
    ] {
        assert_refused(rules, &template, words);
    }
}

#[test]
#[ignore = "long: templates at the limits"]
fn templates_within_the_limits_are_filled_slow() {
    let longest = format!("{{{{ {}1 }}}}", "- ".repeat(9_998));
    let chain_of_lists = "{% set n = namespace(a=[]) %}{% set top = n.a %}{% for i in range(50000) %}\
        {% set next = [] %}{% do n.a.append(next) %}{% set n.a = next %}{% endfor %}={{ top | length }}";
    let pair = "{% set n = namespace() %}{% set n.a, (b, n.c) = [1, [2, 3]] %}{{ n.a }}{{ b }}{{ n.c }}";

    for (all_rules, template, expected) in [
        (BOTH, branches(10_000, "a"), "a"),
        (BOTH, branches(6_000, "a").repeat(2), "aa"),
        (BOTH, format!("{{{{ [{}] | length }}}}", "1, ".repeat(20_000)), "20000"),
        (BOTH, repeated("[]", "n.a + [i]", 500, "{{ n.a | sum }}"), "124750"),
        (BOTH, repeated("[1, 2]", "n.a[:]", 20_000, "{{ n.a | join }}"), "12"),
        (BOTH, pair.to_owned(), "123"),
        (
            BOTH,
            "{{ '99999999999 %%99999999999 %3d' | format(2 * 3) }}".to_owned(),
            "99999999999 %99999999999   6",
        ),
        (ANSIBLE, "{{ '{{a:99999999999}} {:>2}'.format(1) }}".to_owned(), "{a:99999999999}  1"),
        (ANSIBLE, chain_of_lists.to_owned(), "=1"),
        (EARLIER, branches(10_000, &longest), "1"),
        (EARLIER, repeated("[1]", "[] | chain(n.a | reverse)", 20_000, "{{ n.a | join }}"), "1"),
        (EARLIER, "{{ [] | chain('') | string }}".to_owned(), "<iterator>"),
        // Each round takes 9 steps.
        (EARLIER, repeated("0", "n.a + 1", 100_000, "{{ n.a }}"), "100000"),
    ] {
        for rules in all_rules {
            assert_eq!(rendered(*rules, &template).as_deref(), Ok(expected), "{rules:?}, {template:.200}");
        }
    }
}

#[test]
fn values_that_grow_after_they_were_measured_are_refused() {
    let of_lists = "{% set a = [] %}{% set many = [a] * 999 %}{% set n = many | count %}\
        {% do a.extend(['x' * 99999, 'y']) %}";
    for expression in [
        "many | string",
        "many | join",
        "many | to_json",
        "many | to_yaml",
        "many | sort",
        "'%s' % [many]",
        "'{0}'.format(many)",
    ] {
        assert_refused(ANSIBLE, &format!("{of_lists}{{{{ {expression} }}}}"), LARGE);
    }

    let of_namespaces = "{% set a = namespace(a='') %}{% set many = [a] * 999 %}{% set a.a = 'x' * 99999 %}";
    assert_refused(BOTH, &format!("{of_namespaces}{{{{ many | sort }}}}"), LARGE);
}

/// A builtin that follows such a value overflows the stack, and so ends the test.
#[test]
fn no_builtin_follows_a_ring_slow() {
    // The rings are closed after all of their parts were measured.
    let rings_of = |parts: &str| {
        format!("{{% set p, q = [namespace(), namespace()] %}}{parts}{{% set p.k = x %}}{{% set q.k = y %}}")
    };
    let lists = &rings_of("{% set x, y = [[p], [q]] %}{% set a, b = [[x, y], [y, x]] %}");
    let maps = &rings_of(
        "{% set x, y = [{'k': p}, {'k': q}] %}{% set a, b = [{'k': x, 'l': y}, {'k': y, 'l': x}] %}",
    );

    for rings in [lists, maps] {
        assert_eq!(rendered(Rules::Ansible, &format!("{rings}={{{{ a | count }}}}")).as_deref(), Ok("=2"));
        assert_refused(ANSIBLE, &format!("{rings}{{{{ a == b }}}}"), DEEP);
        for call in ["", "b", "y"].into_iter().flat_map(calls_of_all_builtins) {
            let result =
                parsed(Rules::Ansible, &format!("{rings}{{{{ {call} }}}}")).and_then(|ring| ring.render(&[]));
            assert!(!result.is_err_and(|error| error.what.contains("engine failed")), "{call}");
        }
    }

    for expression in ["[a, b] | groupby('k')", "a | dictsort(by='value')", "[a] < [b]", "a in [b]"] {
        assert_refused(ANSIBLE, &format!("{maps}{{{{ {expression} }}}}"), DEEP);
    }

    // These differ at each level, and grow at their far ends.
    let chains = "{% set a, b = [{}, {}] %}{% set end = namespace(a=a, b=b) %}{% for i in range(200) %}\
        {% do end.a.update(k={}) %}{% do end.b.update(k={}, n=1) %}\
        {% set end.a = end.a.k %}{% set end.b = end.b.k %}{% endfor %}";
    assert_refused(ANSIBLE, &format!("{chains}{{{{ a | combine(b, recursive=true) | count }}}}"), DEEP);
}

#[test]
fn loop_can_be_stored() {
    let start = "{% set n = namespace(all=[]) %}{% set list = [] %}";
    for (all_rules, round, end, expected) in [
        (BOTH, "{% set n.a = loop %}{{ n.a.index }}", "{{ n.a.length }}", "1233"),
        (BOTH, "{% set n.a = {'at': loop} %}{{ n.a.at.revindex }}", "", "321"),
        (BOTH, "{% set n.all = n.all + [loop] %}{{ n.all[0].index0 }}", "{{ n.all | count }}", "0123"),
        (ANSIBLE, "{% do list.append(loop) %}{{ list[0].index }}", "{{ list | count }}", "1233"),
    ] {
        let template = format!("{start}{{% for x in [7, 8, 9] %}}{round}{{% endfor %}}{end}");
        for rules in all_rules {
            assert_eq!(rendered(*rules, &template).as_deref(), Ok(expected), "{rules:?}, {round}");
        }
    }
}

#[test]
fn loop_can_be_stored_beside_namespaces() {
    let start = "{% set n = namespace() %}{% set all = [namespace(v=7), namespace(v=8)] %}";
    for (template, expected) in [
        (
            "{% for one in all %}{% endfor %}{% for x in [5, 6] %}{% set n.a = loop %}{{ n.a.index }}{% endfor %}",
            "12",
        ),
        ("{% for one in all %}{% set n.a = loop %}{{ n.a.index }}{{ one.v }}{% endfor %}", "1728"),
        (
            "{% for one in all %}{% set n.a = loop %}{% if loop.last %}{{ n.a.previtem.v }}{% endif %}{% endfor %}x",
            "7x",
        ),
        (
            "{% for one in all %}{% for x in [5] %}{% set one.a = loop %}{{ one.a.length }}{% endfor %}{% endfor %}",
            "11",
        ),
    ] {
        for rules in BOTH {
            assert_eq!(
                rendered(*rules, &format!("{start}{template}")).as_deref(),
                Ok(expected),
                "{rules:?}, {template}"
            );
        }
    }
}

#[test]
fn loop_can_be_compared() {
    for (argument, expected) in [("loop", "ynyn"), ("[loop]", "ynyn"), ("outer", "ynyn"), ("loop, x", "yyyy")]
    {
        let template = format!(
            "{{% for i in [1, 2] %}}{{% set outer = loop %}}{{% for x in [7, 8] %}}\
             {{{{ 'y' if loop.changed({argument}) else 'n' }}}}{{% endfor %}}{{% endfor %}}"
        );
        for rules in BOTH {
            assert_eq!(rendered(*rules, &template).as_deref(), Ok(expected), "{rules:?}, {argument}");
        }
    }
}

#[test]
fn hidden_chain_of_loops_is_dropped_slow() {
    // Each loop stops two items before the previous loop, so only a drop can reach that.
    let link = "{% for x in [0, 0, n.a] %}{% set n.a = loop %}{% break %}{% endfor %}";
    let template =
        format!("{{% set n = namespace(a=1) %}}{{% for i in range(40000) %}}{link}{{% endfor %}}=");

    for rules in BOTH {
        let template = parsed(*rules, &template).unwrap();
        // The usual stack of a run would hide a recursion of this length.
        let small_stack = std::thread::Builder::new().stack_size(2 << 20);
        let run = small_stack
            .spawn(move || template.run_on_this_thread(&[], JinjaRun::default()).map(|(text, _)| text));
        assert_eq!(run.unwrap().join().unwrap().as_deref(), Ok("="), "{rules:?}");
    }
}

#[test]
fn constant_products_can_be_names() {
    let templates =
        Templates::from([("aa".to_owned(), b"{{ config[('b' * 2) ~ (2 * 3)] }}".as_slice().into())]);
    for main in ["{% include 'a' * 2 %}", "{% include ['aa'] * 2 %}"] {
        let template = JinjaTemplate::parse("t", main.as_bytes(), &templates).unwrap();
        let names: Vec<_> = template.references.iter().map(|found| &found.name).collect();
        assert_eq!(names, ["bb6"], "{main}");
    }

    for tag in [
        "{{ config['a' * 99999999] }}",
        "{{ config[(['a'] * 99999999) ~ ''] }}",
        "{% include ['a'] * 99999999 %}",
    ] {
        assert_refused(ANSIBLE, tag, "must be a literal");
    }
}

#[test]
fn replaced_parts_do_not_count() {
    let template = "{% set s = ['x' * 4000000] %}{% set map = {} %}{% set list = [] %}{% for i in range(20) %}\
        {% do map.update(a=s) %}{% do list.append(s) %}{% do list.clear() %}{% endfor %}={{ map | count }}";
    assert_eq!(rendered(Rules::Ansible, template).as_deref(), Ok("=1"));
}

#[test]
fn included_templates_share_one_size() {
    let names = ["a", "b", "c", "d", "e"];
    let templates = names.map(|name| (name.to_owned(), vec![b'x'; 1 << 20].into())).into();
    let main = names.map(|name| format!("{{% include '{name}' %}}")).concat();

    let error = JinjaTemplate::parse("t", main.as_bytes(), &templates).unwrap_err();

    assert!(error.what.contains("4 MiB in total"), "{error}");
}

#[test]
fn repeated_marks_are_refused() {
    let template = "{% set a %}{{ 'x' * 4000000 }}{% endset %}{{ '\u{fdd1}0\u{fdd2}' * 99999 }}";
    for rules in BOTH {
        let error = rendered(*rules, template).map(|text| text.len()).unwrap_err();
        assert!(error.what.contains("cannot be checked"), "{error}");
    }
}

#[test]
fn panic_of_the_library_is_an_error() {
    for rules in BOTH {
        let error = rendered(*rules, "{% for a in [1] %}{{ loop.cycle() }}{% endfor %}").unwrap_err();
        assert!(error.what.contains("engine failed"), "{error}");
    }
}
