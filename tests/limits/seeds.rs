//! Runs the fuzz targets for Jinja, inventories and site.yaml over their seeds.

use quartermaster::fuzz_site;
use quartermaster_actors::rules::fuzz_inventory;
use quartermaster_mesh_render::fuzz_jinja;
use quartermaster_test_support::fuzzing::survives;

/// One template in each line. `¶` is a line break, and `$name` is `config.name`.
const EXAMPLES: &str = include_str!("../../mesh/tests/ansible/examples.txt");

/// A template, its value, and the template `part`, with zero bytes between them.
const TEMPLATES: [&str; 12] = [
    "{% from 'part' import m with context %}{{ m(secret.a) }}\0text\0\
     {% macro m(a) %}{{ a | quote }}{% endmacro %}",
    "{% extends 'part' %}{% block a %}{{ super() }}{% endblock %}\0\0{% block a %}b{% endblock %}",
    "{% include 'part' %}\0[1, 2]\0{{ config.a | zip_longest([3]) | product('ab') | flatten | batch(2, 0) }}",
    "{{ config.a | to_nice_yaml(width=9) | from_yaml | to_json(indent=2) | from_json }}\0{a: &x [no], b: *x}",
    "{{ config.a | regex_replace('(?P<b>a+)$', '\\\\g<b>') | regex_findall('(a)|b') }}\0ab a",
    "{{ '%-5s %05.2f' | format('a', 1) }}{{ '%(a)s' % config.a }}{{ '{0:>5}{b}'.format(1, b=2) }}\0{a: 1}",
    "{{ config.a | center(9) | indent(2) | wordwrap(7) | truncate(9) | comment('xml') }}\0a b",
    "{{ config.a | groupby('a') | map('last') | sum(start=[]) | sort(attribute='a') | unique }}\0[{a: 1}]",
    "{{ config.a | combine({'a': [2]}, list_merge='append') | dict2items | subelements('value') }}\0{a: [1]}",
    "{{ (2 ** 9 // -3 % 5) | round(1) | human_readable }}{{ range(9, 0, -2) | list | slice(2) | list }}",
    "{% set n = namespace(a=[1]) %}{% set n.a = (n.a + [2] * 2)[::-1] | chain(n.a) %}{{ n.a | pprint }}",
    "{% filter upper %}{{ secret.a | b64encode | b64decode | urlencode | toml }}{% endfilter %}\0a/b",
];

const INVENTORIES: [&str; 10] = [
    "hostname,site\nweb1.example.net,paris\n\"db1\",\"a \"\"b\"\"\nc\"\n",
    "\u{feff}sep=;\r\n# servers\r\nName;Site\r\nweb1;1,5\r\nweb1;\r\n",
    "host\tsite\nweb1\tparis\n",
    r#"[{"name":"web1.example.net","site":{"slug":"a"},"n":1e3},{"name":"db1"},7]"#,
    r#"{"count":3,"next":"http://localhost/?page=2","results":[{"name":"web1"}]}{"results":[]}"#,
    r#"{"_meta":{"hostvars":{"web1":{"site":"a"}}},"all":{"children":["web"]},"web":{"hosts":["web1"]}}"#,
    "web1.example.net: &a {site: paris, n: 1.10}\ndb1:\n  <<: *a\n  tags: [a, no]\n",
    "- name: web1\n  site: |\n    a\n---\n- {name: db1}\n",
    "all:\n  vars: {site: !unsafe a}\n  children:\n    web:\n      hosts:\n        web[1:3]: {n: 0640}\n",
    "a:22\n[web]\nweb[01:05:2].[a:c] site='a b' n=\"[1, {'a': (2,)}]\"\n\
     [b:children]\nweb\n[b:vars]\nsite=c\n",
];

const SITES: [&str; 3] = [
    "names: ['*.example.net']\nbrokers: [localhost]\nadmins: [admin]\nreaders: []\n",
    "certificates: true\njoined: no\nvault: https://vault.example.net:8200\nnames: [a, 1.10]\nadmission: on\n\
     srv_domain: example.net.\nbrokers: ['a:4222', '[::1]:4223', 10.0.0.1]\n\
     former_brokers: {'b:1': 'a:4222'}\nadmins: &a [joe]\nreaders: [ann]\n",
    "names: a,b\nbrokers: a\nbroker_folder: here\nbroker_data: /var/lib/a/\ninstances: [a, b]\n\
     cluster: true\nservice: true\nkubernetes: false\nprovisioner_folder: /etc/a\nlisten: '[::]:8322'\n\
     validity: 1h30m\nadmins:\n- joe\nreaders:\n",
];

fn bytes(text: &str) -> Vec<u8> {
    text.as_bytes().to_vec()
}

#[test]
fn fuzz_targets_survive_their_seeds() {
    let mut templates = TEMPLATES.map(bytes).to_vec();
    for example in EXAMPLES.lines() {
        let template = example.replace('¶', "\n").replace('$', "config.");
        templates.push(bytes(&format!("{template}\0[b, a]")));
    }

    let mut inventories = Vec::new();
    for format in 0..10 {
        inventories.extend(INVENTORIES.map(|text| [&[format], text.as_bytes()].concat()));
    }

    survives("jinja", fuzz_jinja, &templates);
    survives("inventory", fuzz_inventory, &inventories);
    survives("site", fuzz_site, &SITES.map(bytes));
}
