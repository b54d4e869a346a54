"""Prints templates and values with the results of ansible-core, as JSON, for `ansible_tests.rs` of mesh-render.

QM_ANSIBLE_SEED and QM_ANSIBLE_CASES choose other or more generated cases.
"""

# Long lists of words are easier to read without quotes.
# ruff: noqa: SIM905

import json
import os
import random
import re
import sys
import tempfile
from pathlib import Path

from ansible.errors import AnsibleError
from ansible.parsing.dataloader import DataLoader
from ansible.plugins.loader import init_plugin_loader
from ansible.template import Templar, trust_as_template

VALUES = {
    "no": "no",
    "null": "~",
    "number": "42",
    "negative": "-7",
    "half": "0.50",
    "word": "Web-1",
    "digits": "'12'",
    "text": '" it\'s <a>  café/b.c, d "',
    "lines": '"one\\n\\n  two\\n"',
    "path": "/etc/app/a.tar.gz",
    "words": "[b, C, a, c]",
    "numbers": "[3, 1, 2, 1]",
    "mixed": "[1, a, ~, on, 2.0, [x, [y]]]",
    "map": "{z: 1, a: [1, 2], m: {k: off}, B: ''}",
    "users": "[{name: www, shell: sh, ids: [1, 2]}, {name: db, shell: bash, admin: yes, ids: []}]",
}
OTHERS = {
    "part": "{% set inner = 1 %}part {{ item }} {{ config.word }}\n",
    "base": "head\n{% block body %}old{% endblock %}\nfoot\n",
    "macros": "{% set version = 2 %}{% macro pair(key, value) %}{{ key }}={{ value }}{% endmacro %}\n"
    "{% macro number() %}n{{ config.number }}{% endmacro %}",
}
# Operations, each with a value that it suits.
OPERATIONS = {
    "$text": """|lower |upper |title |capitalize |trim |trim('d') |replace('a','b') |replace('a',1,1) |center(31) |quote
        |truncate(9) |truncate(9,true,'',0) |wordcount |e |forceescape |urlencode |b64encode |md5 |sha1 |hash('sha256')
        |split |split(',') |regex_escape |regex_replace('[a-c]*','-') |regex_replace('^(.)(.*)$','\\\\2\\\\1')
        |regex_replace('.*?','x') |regex_search('[A-Z]+',ignorecase=true) |regex_search('(a)(x)?','\\\\1','\\\\2')
        |regex_findall('\\\\w+') |regex_findall('(.)(a)') .split() .split('/',1) .rsplit(none,1) .strip() .lstrip('/')
        .title() .capitalize() .upper() .startswith(('W','/')) .endswith('1') .find('b') .count('a') .isdigit()
        .islower() .replace('a','') .ljust(9,'.') .rjust(9) .zfill(5) .partition('-') .rpartition('.') .index('a')
        .removeprefix('/') .join(['a','b']) [1:] [:-1] [::-1] [3:0:-2] [0] [-1]""",
    "$lines": "|indent |indent(2,true) |indent('>',blank=true) |comment |comment('c') .splitlines() |regex_replace('$','!')",
    "$path": "|basename |dirname |splitext",
    "$half": """|int |int(5) |int(base=16) |float |abs |round |round(1) |round(0,'ceil') |round(1,'floor') |pow(2) |bool
        |string |human_readable |ternary('y','n') |default('d') |default('d',true) |mandatory""",
    "$words": """|list |length |first |last |reverse |sort |sort(true) |unique |min |max |join |join(',') |map('upper')
        |select |reject('eq','a') |select('match','[ab]') |batch(3,0) |slice(3) |zip([1,2]) |zip_longest([1])
        |product([1,2]) |path_join |flatten |flatten(1)""",
    "$numbers": "|sum |select('odd') |select('>',1) |map('string')",
    "$map": """|dictsort |dict2items |dict2items|items2dict |items |combine({'a':0}) |to_json |to_nice_json |tojson
        |to_json(indent=1) |to_yaml |to_nice_yaml |to_nice_yaml(indent=2,sort_keys=false) .keys()|list .values()|list
        .items()|list .get('z') .get('x',0) .z ['a']""",
    "$users": """|map(attribute='name') |map(attribute='admin',default=0) |sort(attribute='shell,name')
        |rejectattr('shell','in',['sh']) |join(',',attribute='name') |subelements('ids')""",
}
TESTS = """defined none boolean true false number integer float string mapping sequence iterable lower upper even truthy
    falsy any all divisibleby(3) sameas(false) contains('a') search('a') version('2.0','>=') in([1,'a'])""".split()
OPERATORS = [*"+ - * / // % ~ == != < >= in and or".split(), "not in"]
ATOMS = [*(f"${name}" for name in VALUES), *"$absent 0 1 2 2.5 true none '' 'a' 'yes' '1.5' [] {} (1,'a')".split()]
SCALARS = """yes No ON off y N True FALSE tRue ~ null 0 -0 +1 007 08 0640 0o17 0x1F 0X1F 0b11 1_000 1.10 0.50 2.0 1. .5 -.5
    1e3 1.0e+3 1.5e3 0.00001 1.2.3 22:22 80:80 1:2:3 2020-1-2 9007199254740993 100000000000000000000 word é""".split()


def expression(depth):
    if depth == 0:
        return random.choice(ATOMS)

    inner = expression(depth - 1)
    suited, operations = random.choice(list(OPERATIONS.items()))
    operation = random.choice(operations.split())
    return random.choice([
        f"({inner}{operation})",
        f"({inner}{operation})",
        f"({suited}{operation})",
        f"({inner} {random.choice(OPERATORS)} {expression(depth - 1)})",
        f"({inner} is {random.choice(TESTS)})",
        f"({inner} if {expression(0)} else {expression(0)})",
    ])


def template():
    def space():
        return random.choice(["", "", " ", "\n", "\n  ", "\n\n", "x\n", "\r\n"])

    def tag(code):
        left, right = random.choices(["", "", "", "-", "+"], k=2)
        return f"{space()}{{%{left} {code} {right}%}}{space()}"

    value = expression(random.randint(1, 3))
    header = random.choice(["", "", "", "#jinja2: lstrip_blocks: True\n", "#jinja2: trim_blocks: False\n"])
    return header + random.choice([
        f"={{{{ {value} }}}}{space()}",
        tag(f"set a = {value}") + "{{ a }}" + space(),
        tag(f"if {value}") + "a" + tag("else") + tag("endif"),
        tag(f"for a in {value}") + "{{ a }}" + tag("endfor"),
    ])


def yaml(depth):
    if depth == 0:
        invented = random.choice("0123456789") + "".join(random.choices("0015_.e+-x", k=random.randint(0, 3)))
        scalar = random.choice([random.choice(SCALARS), invented])
        return random.choice(["{}", "{}", "{}", "'{}'", "!!str {}"]).format(scalar)

    def mapping(*more):
        keys = random.sample(["z", "a", "m", "80", "'81'", "no", "1.50"], 3)
        entries = [*more, *(f"{key}: {yaml(depth - 1)}" for key in keys)]
        return "{" + ", ".join(random.sample(entries, len(entries))) + "}"

    anchor = f"a{random.getrandbits(40)}"
    return random.choice([
        f"[{yaml(depth - 1)}, {yaml(0)}]",
        f"[&{anchor} {yaml(0)}, *{anchor}]",
        mapping(),
        mapping(f"<<: [{mapping()}, {mapping()}]"),
    ])


def case(text, values, folder):
    """Renders as the module `template` does."""
    text = re.sub(r"\$(?=[a-z])", "config.", text)
    others = {name: other for name, other in OTHERS.items() if f"'{name}'" in text}
    values = {name: value for name, value in values.items() if others or f"config.{name}" in text}
    loader = DataLoader()
    try:
        config = loader.load("".join(f"'{name}': {value}\n" for name, value in values.items())) or {}
        templar = Templar(loader, {"config": config, "ansible_managed": "Ansible managed"})
        templar = templar.copy_with_new_env(searchpath=[folder])
        result = templar.template(trust_as_template(text), escape_backslashes=False)
        expected = "" if result is None else str(result)
    except AnsibleError:
        expected = None
    return {"templates": {"t": text, **others}, "values": values, "expected": expected}


def inputs(name):
    count = int(os.environ.get("QM_ANSIBLE_CASES", "600"))
    if name == "templates":
        return [(template(), VALUES) for _ in range(count)]
    if name == "values":
        text = "={{ [$a] }} {{ $a | bool }} {{ not $a }} {{ $a | to_json }} {{ $a | to_yaml }}"
        return [(text, {"a": yaml(random.randint(0, 2))}) for _ in range(count // 2)]

    lines = Path(__file__).with_name("examples.txt").read_text(encoding="utf-8").splitlines()[1:]
    lines += [f"={{{{ {value}{one} }}}}" for value, operations in OPERATIONS.items() for one in operations.split()]
    return [(line.replace("¶", "\n"), VALUES) for line in lines]


def main():
    random.seed(os.environ.get("QM_ANSIBLE_SEED", "1"))
    init_plugin_loader()
    with tempfile.TemporaryDirectory() as folder:
        for name, text in OTHERS.items():
            Path(folder, name).write_text(text)
        print(json.dumps([case(text, values, folder) for text, values in inputs(sys.argv[1])]))


if __name__ == "__main__":
    main()
