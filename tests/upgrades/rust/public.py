#!/usr/bin/env python3
"""Lists the public interface of the Rust libraries, or checks that a list still holds. It compiles nothing.

A list has a line for each public path. Below it are its facts: signature, fields, variants, methods and traits.
In a fact, `@` is the item's own name, `.name` is a member or a trait of another library, and `_` is a type
without a public path. `= PATH` says that the item is the same as that one. `only` lists all fields or variants of
a type that callers can build or match completely, and `requires` what they must write to implement a trait.

The module `internal` of a library promises nothing, and is not listed. Nor are macros named `internal_…`.
"""

import argparse
import re
import sys
from collections import deque
from pathlib import Path

import signatures
from tokens import find, render
from workspace import NAMESPACES, Item, Workspace, path_of

# The first word of a fact is a keyword.
NAME = re.compile(r"(?<=[^\w.':])[A-Za-z]\w*(?:::\w+)*")
PATH = re.compile(r"\w+(?:::\w+)+")
MEMBER = re.compile(r"(?:async |unsafe )*(?:fn|const|type|field) \.(\w+)")
INDENT = "  "


class Interface:
    def __init__(self, root):
        self.workspace = Workspace(root)
        # The item for each public path and namespace, and the path by which facts name each item.
        self.items = {}
        self.paths = {}
        self.find_paths()
        self.add_implementations()

    def find_paths(self):
        modules = deque((name, [library]) for name, library in self.workspace.libraries.items())
        while modules:
            prefix, parents = modules.popleft()
            for name, namespace, item in self.workspace.exports(parents[-1]):
                if name.split("_")[0] == "internal" and prefix in self.workspace.libraries:
                    continue

                self.items[f"{prefix}::{name}", namespace] = item
                if isinstance(item, Item) and item.kind == "mod" and item not in parents:
                    modules.append((f"{prefix}::{name}", [*parents, item]))

        candidates = {}
        for (path, _), item in self.items.items():
            if isinstance(item, Item):
                library, *between, name = path.split("::")
                is_elsewhere = between[-1:] != [item.parent and item.parent.name]
                rank = (library != item.library.name, name != item.name, len(between), is_elsewhere, path)
                candidates.setdefault(item, []).append(rank)
        self.paths = {item: min(ranks)[-1] for item, ranks in candidates.items()}

    def add_implementations(self):
        for module, owner, tokens, body in self.workspace.implementations():
            if not tokens:
                owner.facts += [(fact, module) for fact in signatures.members(body)]
                continue

            trait = self.workspace.resolve(module, path_of(tokens))
            if trait in self.paths:
                owner.facts.append((f"impl {render(tokens)}", module))
            elif isinstance(trait, str) and trait != "Drop":
                # Written like a derived trait, so that one may replace the other.
                arguments = re.sub(r"^<'\w+>$", "", render(tokens[find(tokens, ["<"]):]))
                owner.facts.append((f"impl .{trait.split('::')[-1]}{arguments}", module))

    def facts(self, item):
        return {self.qualify(fact, module, item) for fact, module in item.facts}

    def qualify(self, fact, module, owner):
        def full_path(match):
            target = self.workspace.resolve(module, match[0].split("::"))
            if isinstance(target, Item) and target.kind != "mod":
                return "Self" if target is owner else self.paths.get(target, "_")
            return target if isinstance(target, str) else match[0]

        return NAME.sub(full_path, fact)

    def lines(self):
        for (path, _), item in sorted(self.items.items()):
            if isinstance(item, str):
                yield f"type {path}"
                continue

            yield f"{item.kind} {path}"
            if self.paths[item] == path:
                yield from (INDENT + fact for fact in sorted(self.facts(item)))
            elif item.kind != "mod":
                yield f"{INDENT}= {self.paths[item]}"

    def lacks(self, heading, facts):
        """A message for each fact of a listed path that no longer holds; None if the path itself is gone."""
        kind, path = heading.split()
        namespace = NAMESPACES[kind]
        item = self.items.get((path, namespace))
        if item is None:
            return None
        present = self.facts(item) if isinstance(item, Item) else set()

        def holds(fact):
            if fact.startswith("= "):
                return self.items.get((fact[2:], namespace)) is item
            if fact.startswith("requires"):
                return not gained(fact, present)

            fact = PATH.sub(lambda old: self.paths.get(self.items.get((old[0], "type")), old[0]), fact)
            if fact in present:
                return True

            # A type that had no public path may have one now.
            pattern = r"[\w:]+".join(map(re.escape, re.split(r"(?<![\w'])_\b", fact)))
            return any(re.fullmatch(pattern, other) for other in present)

        return [explain(fact, present) for fact in facts if not holds(fact)]


def gained(fact, present):
    """The names that today's `only` or `requires` has beyond those of this one."""
    keyword, *names = fact.split()
    listings = [other.split() for other in present if other.split()[0] == keyword]
    return [name for listing in listings for name in listing[1:] if name not in names]


def explain(fact, present):
    uses = {"only": "build or match it completely", "requires": "implement it"}
    use = uses.get(fact.split()[0])
    if not use:
        return f"lacks: {fact}"

    new = gained(fact, present)
    change = f"has gained {', '.join(new)}" if new else "has changed"
    return f"{change}, which breaks callers that {use}"


def read_list(file):
    entries = []
    for line in file.read_text("utf-8").splitlines():
        if line.startswith(INDENT):
            entries[-1][1].append(line.strip())
        elif not line.startswith("#"):
            entries.append((line, []))

    assert entries, f"{file} is empty"
    return entries


def losses(interface, file):
    for heading, facts in read_list(file):
        lacking = interface.lacks(heading, facts)
        if lacking is None:
            yield f"{file.stem}: {heading} is gone"
        else:
            yield from (f"{file.stem}: {heading} {message}" for message in lacking)


def additions(interface, files):
    """The public paths, and the methods, constants and fields of listed types, that no list has."""
    paths = set()
    members = set()
    for heading, facts in (entry for file in files for entry in read_list(file)):
        kind, path = heading.split()
        paths.add((path, NAMESPACES[kind]))
        item = interface.items.get((path, NAMESPACES[kind]))
        members.update((item, name) for name in member_names(facts))

    for (path, namespace), item in sorted(interface.items.items()):
        if (path, namespace) not in paths:
            yield path
        elif interface.paths.get(item) == path:
            names = member_names(interface.facts(item))
            yield from (f"{path}::{name}" for name in names if (item, name) not in members)


def member_names(facts):
    return sorted({found[1] for found in map(MEMBER.match, facts) if found})


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workspace", type=Path, help="the root of a checkout")
    parser.add_argument("--against", type=Path, nargs="+", metavar="LIST", help="print what these lists have and it lacks")
    parser.add_argument("--closed", action="store_true", help="with --against, also print what it has and no list has")
    arguments = parser.parse_args()

    interface = Interface(arguments.workspace)
    if not arguments.against:
        print(*interface.lines(), sep="\n")
        return 0

    problems = [line for file in arguments.against for line in losses(interface, file)]
    if arguments.closed:
        remedy = "move it into `internal`, or offer it to users by adding its lines to next.txt"
        problems += [f"{path} is new: {remedy}" for path in additions(interface, arguments.against)]

    for line in problems:
        print(line)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
