//! What the limits cost a template, in the items that its run visits.

use quartermaster_mesh_proto::value::Json;

use super::budget::visits;
use super::limit_tests::{ANSIBLE, BOTH, EARLIER, Rules, parsed};
use super::stack::with_large_stack;
use super::{JinjaRun, Value};

const HOSTS: usize = 600;
/// A host has 15 items. Going through only the first level of all hosts in each round would take 300 or more.
const MAX_VISITS_PER_HOST: usize = 100;

/// `config.hosts` is a list of the hosts, and `config.named` a map of them by name.
fn value(name: &str) -> Value {
    let host =
        |at| format!(r#"{{"name":"w{at}","ip":"10.0.0.1","port":80,"dc":"ams","up":true,"tags":["a","b"]}}"#);
    let json = if name == "hosts" {
        format!("[{}]", (0..HOSTS).map(host).collect::<Vec<_>>().join(","))
    } else {
        format!(
            "{{{}}}",
            (0..HOSTS).map(|at| format!(r#""w{at}":{}"#, host(at))).collect::<Vec<_>>().join(",")
        )
    };
    Value::stored(&Json::read(&json).unwrap()).unwrap()
}

fn output_and_visits(rules: Rules, template: &str) -> (String, usize) {
    let template = parsed(rules, template).unwrap();
    let values: Vec<_> = template.references.iter().map(|found| value(&found.name)).collect();

    let run = with_large_stack(|| {
        let (output, _) = template.run_on_this_thread(&values, JinjaRun::default())?;
        Ok((output, visits()))
    });
    run.unwrap()
}

#[test]
fn round_of_a_loop_does_not_visit_all_hosts() {
    let start = "{% set hosts = config.hosts %}{% set list = [] %}{% set map = {} %}\
        {% set numbers = range(600) %}{% set row = (1,) * 600 %}{% set ns = namespace(a=[], n=0) %}\
        {% macro size(of) %}{{ of | count }}{% endmacro %}";

    // Each round leaves the number of hosts in `ns.n`, or the last one does.
    let mut too_costly = Vec::new();
    for (all_rules, round) in [
        (BOTH, "{% set ns.n = hosts | count %}"),
        (BOTH, "{% set ns.n = config.named | default({}) | count %}"),
        (BOTH, "{% set ns.n = numbers | default([]) | count %}"),
        (BOTH, "{% set ns.n = row | default([]) | count %}"),
        (BOTH, "{% set ns.n = size(hosts) %}"),
        (BOTH, "{% set ns.n = [hosts, h][0] | count %}"),
        (BOTH, "{% set ns.n = dict(all=hosts).all | count %}"),
        (BOTH, "{% set ns.n = 600 if hosts != [] and hosts is not boolean %}"),
        (BOTH, "{% set ns.a = hosts %}{% set ns.n = ns.a | count %}"),
        (BOTH, "{% set ns.a = ns.a + [h] %}{% set ns.n = ns.a | count %}"),
        (BOTH, "{% set ns.a = ns.a + [namespace(h=h)] %}{% set ns.n = ns.a | count %}"),
        (BOTH, "{% set own = namespace(all=hosts) %}{% set own.n = own.all | count %}{% set ns.n = own.n %}"),
        (BOTH, "{% set ns.a = loop %}{% set ns.n = ns.a.index %}"),
        (EARLIER, "{% set ns.n = config.named | items | count %}"),
        (ANSIBLE, "{% set ns.n = 600 if hosts | type_debug == 'list' and hosts is truthy %}"),
        (ANSIBLE, "{% do map.update(all=hosts) %}{% set ns.n = map.all | count %}"),
        (ANSIBLE, "{% do list.append(h) %}{% set ns.n = list | count %}"),
        (ANSIBLE, "{% do map.setdefault(h.name, []).append(h) %}{% set ns.n = map | count %}"),
        (ANSIBLE, "{% do h.update(index=loop.index) %}{% set ns.n = hosts | count %}"),
    ] {
        let template = format!("{start}{{% for h in hosts %}}{round}{{% endfor %}}={{{{ ns.n }}}}");
        for rules in all_rules {
            let (output, visits) = output_and_visits(*rules, &template);

            assert_eq!(output, "=600", "{rules:?}, {round}");
            if visits > MAX_VISITS_PER_HOST * HOSTS {
                too_costly.push(format!("{rules:?}, {round}: {visits}"));
            }
        }
    }
    assert_eq!(too_costly, [""; 0]);
}

#[test]
fn grown_namespace_is_only_measured_in_the_latest_sum() {
    let template = "{% set ns = namespace(all=[]) %}\
        {% for i in range(100) %}{% set ns.all = ns.all + [namespace()] %}{% endfor %}\
        {% for one in ns.all %}{% set one.index = loop.index %}{% endfor %}={{ ns.all[99].index }}";

    let (output, visits) = output_and_visits(Rules::Earlier, template);

    // Each assignment visits 100 namespaces with at most one member.
    assert_eq!(output, "=100");
    assert!(visits < 100 * 400, "{visits}");
}

#[test]
fn comparisons_count_their_items() {
    // Both have 10,000 numbers below their first level, which is all that fuel pays for.
    let start = "{% set a = [range(10000) | list] %}{% set b = [range(10000) | list] %}";

    for (all_rules, comparison) in [
        (BOTH, "a == b"),
        (BOTH, "a <= b"),
        (BOTH, "a == b == a"),
        (BOTH, "a in [b]"),
        (BOTH, "a is eq(b)"),
        (BOTH, "a is in([b])"),
        (BOTH, "[a, b] | unique"),
        (BOTH, "[a, b] | sort"),
        (BOTH, "[a, b] | max"),
        (BOTH, "loop.changed(a)"),
        (ANSIBLE, "[a] is subset([b])"),
        (ANSIBLE, "[a].count(b)"),
        (ANSIBLE, "{'k': a} | combine({'k': b})"),
    ] {
        let template = format!("{start}{{% for i in range(5) %}}{{% set c = {comparison} %}}{{% endfor %}}=");
        for rules in all_rules {
            let (_, visits) = output_and_visits(*rules, &template);
            assert!(visits >= 70_000, "{rules:?}, {comparison}: {visits}");
        }
    }
}
