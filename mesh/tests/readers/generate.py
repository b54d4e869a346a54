"""Random files of each format, in the ways that people write them."""

import json

NAMES = ["alpha", "beta", "gamma", "delta", "eps"]
# Values as they are written. In those for INI, @ stands for the indentation of the key.
VALUES = {
    "json": ['1', '1.50', '-2e3', '"a b"', '"q\\"\\u00e9"', 'true', '[]', '[1,\n 2]', '[{"a": 1}]', '"#x"'],
    "toml": ['1', '0x10', '1.5', '"a b"', "'c:\\d'", 'true', '[1,\n  2, # in\n]', '"""\nx\n[y]\n"""', '1979-05-27', '[{a = 1}]'],
    "yaml": [" 1", " 1.50", " a b", ' "x: y"', " 'it''s'", " yes", " [1, 2]", " |\n@  one\n@  # two", " >-\n@  fol\n@  ded",
             "\n@- 1\n@- k: v", "\n@    - a\n@    - b", " a\n@  b", " 0x10", " é"],
    "python": ["1", "a b", "a ; b", "a#b", "", "x\n@  y=2\n@  [z]", "\n@  one\n\n@  two", '"q"', "a\\"],
    "git": ["1", "a b", '"a ; b"', "a\\\n  b=2", '"x\\"y"', "", "a\\tb", "é"],
    "mysql": ["1", "a b", '"a # b"', "'x'", "a\\tb", "a;b", "16M", "a=b"],
    "php": ["1", "a b", '"a ; b"', "On", "'x\ny=1'", '"a\\"b"', "E_ALL & ~E_NOTICE", "", '"one\n[two]"'],
    "env": ["1", '"a b"', "'a\nB=2'", "a\\\nb", '"x\\"y"', "", "a#b", "'it'\\''s'", "$((1 + 2))"],
    "properties": ["1", "a b", "a\\\n   b=2", "a # b", "\\u00e9", "", "a\\\\", "x: y "],
    "systemd": ["A=1", '"A=a b"', "A=1 \\\n  B=2", "A=1 \\\n# in\nB=2", "A=x;y", "A=50%%"],
}
COMMENTS = {"php": ";", "properties": "#!", "env": "#", "yaml": "#", "toml": "#"}
AFTER = {"git": " #", "mysql": " #", "php": " ;", "env": " #", "yaml": " #", "toml": " #"}
SEPARATORS = {"env": ["="], "python": ["=", " = ", ": "], "properties": ["=", " = ", ": ", " "]}


class Writer:
    """Writes one text. The comments of a program's file are numbered, so that each can be looked for."""

    def __init__(self, random, form, is_theirs):
        self.random, self.form, self.is_theirs, self.count = random, form, is_theirs, 0

    def chance(self, share):
        return self.random.random() < share

    def some(self, names):
        return self.random.sample(names, self.random.randint(1, len(names) - (not self.is_theirs)))

    def note(self):
        self.count += 1
        return f" note{self.count}."

    def above(self, indentation=""):
        if not self.is_theirs or self.chance(0.6):
            return ""
        mark = self.random.choice(COMMENTS.get(self.form, "#;"))
        return self.random.choice(["", "\n"]) + indentation + mark + self.note() + "\n"

    def after(self, value=""):
        fits = self.is_theirs and self.form in AFTER and not (self.form == "yaml" and "\n" in value)
        return AFTER[self.form] + self.note() if fits and self.chance(0.3) else ""

    def value(self, indentation=""):
        return self.random.choice(VALUES[self.form]).replace("@", indentation)

    def tree(self, depth=0):
        """Names that begin with t are always tables, so that both texts agree on that."""
        tree = dict.fromkeys(self.some(NAMES))
        for name in self.some(["ta", "tb", "tc"]) if depth < 2 and self.chance(0.8) else []:
            tree[name] = {} if self.is_theirs and self.chance(0.15) else self.tree(depth + 1)
        return dict(self.random.sample(list(tree.items()), len(tree)))

    def json(self, tree, indentation, step):
        step = None if self.chance(0.2) else step
        inner = indentation + (step or "")
        members = [
            json.dumps(name) + self.random.choice([":", ": ", " : "]) + (self.value() if below is None else self.json(below, inner, step))
            for name, below in tree.items()
        ]
        if step is None:
            return "{" + self.random.choice([",", ", "]).join(members) + self.random.choice(["}", " }"])
        return f"{{\n{inner}" + self.random.choice([",\n", ",\n\n"]).join(inner * (at > 0) + one for at, one in enumerate(members)) + f"\n{indentation}}}"

    def flow(self, tree, sign):
        members = (name + sign + (self.random.choice(["1", '"x"', "[2]"]) if below is None else self.flow(below, sign)) for name, below in tree.items())
        return "{" + ", ".join(members) + "}"

    def yaml(self, tree, indentation):
        text = ""
        for name, below in tree.items():
            text += self.above(indentation) + indentation + self.random.choice([name, name, f'"{name}"']) + ":"
            if below is None:
                value = self.value(indentation)
                text += value + self.after(value) + "\n"
            elif self.chance(0.2):
                text += " " + self.flow(below, ": ") + self.after() + "\n"
            else:
                text += self.after() + "\n" + self.yaml(below, indentation + self.random.choice(["  ", "    "]))
        return text

    def toml(self, tree, header, prefix):
        lines, tables = [], []
        for name, below in tree.items():
            if below is None:
                lines.append(self.above() + prefix + name + self.random.choice(["=", " = "]) + self.value() + self.after() + "\n")
            elif self.is_theirs and self.chance(0.2):
                lines.append(f"{prefix}{name} = {self.flow(below, ' = ')}\n")
            else:
                is_dotted = below and self.chance(0.3)
                own, more = self.toml(below, header + [name], f"{prefix}{name}." if is_dotted else "")
                lines += own if is_dotted else []
                has_header = not is_dotted and (own or not more)
                tables += [f"{self.above()}[{'.'.join(header + [name])}]{self.after()}\n" + "".join(own)] * bool(has_header) + more
        if not prefix and self.chance(0.2):
            tables.append("".join(f"[[{'.'.join(header + ['list'])}]]\nn = {self.random.randint(1, 3)}\n" for _ in range(self.random.randint(1, 2))))
        return self.random.sample(lines, len(lines)), tables

    def ini(self):
        sections = {"env": [""], "properties": [""], "systemd": ["Service"], "git": ["core", 'remote "Up"', "user"]}.get(self.form, ["one", "two", "three"])
        text = ""
        for section in sections if len(sections) == 1 else self.some(sections):
            indentation = self.random.choice(["", "", "\t", "  "])
            text += self.above() + (f"[{section}]{self.after()}\n" if section else "")
            names = self.some(["Environment", "UtmpIdentifier"] if self.form == "systemd" else NAMES)
            if self.form in ("git", "mysql", "systemd") or self.is_theirs and self.form in ("env", "properties"):
                names += self.random.sample(names, self.chance(0.3))
            for name in names:
                name = name.upper() if self.form in ("git", "python") and self.chance(0.2) else name
                name = "export " + name if self.form == "env" and self.chance(0.2) else name
                is_flag = self.form in ("git", "mysql") and self.chance(0.15)
                value = "" if is_flag else self.random.choice(SEPARATORS.get(self.form, ["=", " = "])) + self.value(indentation)
                text += self.above() + indentation + name + value + (self.after() if value or self.form != "git" else "") + "\n"
        return text

    def text(self):
        if self.form == "json":
            text = self.json(self.tree(), "", self.random.choice(["  ", "\t", "    "])) + "\n"
        elif self.form == "yaml":
            text = self.random.choice(["", "---\n"]) + self.yaml(self.tree(), "") + self.above()
        elif self.form == "toml":
            text = "".join(part for parts in self.toml(self.tree(), [], "") for part in parts)
        else:
            text = self.ini()
        if self.is_theirs and self.chance(0.15) and not (self.form == "php" and text.endswith(".\n")):
            text = text[:-1]
        is_crlf = self.form not in ("env", "php") and self.chance(0.15)
        has_mark = self.is_theirs and self.form in ("json", "yaml", "python", "git", "php") and self.chance(0.1)
        return ("\ufeff" * has_mark + (text.replace("\n", "\r\n") if is_crlf else text)).encode()
