"""Reads the libraries of a workspace from their source, and resolves paths through `use`."""

import re
from collections import deque

import macros
import signatures
from tokens import find, is_group, parse, render, split, take_generics

# Modules and types, functions and constants, and macros each have their own names.
NAMESPACES = {"mod": "type", "struct": "type", "enum": "type", "trait": "type", "type": "type",
              "fn": "value", "const": "value", "static": "value", "macro": "macro"}


class Item:
    def __init__(self, kind, name, parent):
        self.kind = kind
        self.name = name
        self.parent = parent
        self.library = parent.library if parent else self
        # Each fact, with the module in which its names are resolved.
        self.facts = []
        # For each name in a module: whether it is public, and an Item or the path that is imported.
        self.names = {}
        self.globs = []
        # The path on the right side of `type A = B`.
        self.alias = None

    def add(self, name, is_public, target):
        self.names.setdefault(name, []).append((is_public, target))


class Workspace:
    def __init__(self, root):
        self.libraries = {}
        self.macros = {}
        self.calls = deque()
        self.impls = []

        for file in sorted([*root.glob("src/lib.rs"), *root.glob("*/src/lib.rs")]):
            manifest = (file.parent.parent / "Cargo.toml").read_text("utf-8")
            name = re.search(r'^\[package\].*?^name = "(.*?)"', manifest, re.DOTALL | re.MULTILINE)[1]
            library = Item("mod", name.replace("-", "_"), None)
            self.libraries[library.name] = library
            self.read(library, parse(file.read_text("utf-8")), file.parent)

        while self.calls:
            module, name, tokens, folder = self.calls.popleft()
            if name in self.macros:
                self.read(module, macros.expand(name, *self.macros[name], tokens), folder)

    def read(self, module, tokens, folder):
        for attributes, is_public, item in signatures.shipped_items(tokens):
            kind, name, *rest = signatures.take_qualifiers(item)[1]
            if kind == "use":
                read_use(module, is_public, [], item[1:])
            elif kind == "impl":
                self.impls.append((module, [name, *rest]))
            elif kind == "macro_rules":
                self.macros[rest[0]] = (module.library.name, rest[1])
                if ["macro_export"] in attributes:
                    module.library.add(rest[0], True, Item("macro", rest[0], module))
            elif kind == "mod":
                inner = Item(kind, name, module)
                module.add(name, is_public, inner)
                self.read(inner, rest[0] if rest else read_module(folder, name), folder / name)
            elif kind == "const" and name == "_" and is_group(rest[-1], "{"):
                block = Item("mod", name, module)
                block.globs.append((False, ["super"]))
                self.read(block, rest[-1], folder)
            elif not is_group(kind) and kind in NAMESPACES:
                defined = Item(kind, name, module)
                defined.facts = [(fact, module) for fact in signatures.describe(attributes, item)]
                if kind == "type" and re.fullmatch(r"= [\w:]+", render(rest)):
                    defined.alias = rest[1::2]
                module.add(name, is_public, defined)
            elif item[-2] == "!":
                self.calls.append((module, item[-3], item[-1], folder))

    def lookup(self, module, name, namespace, only_public=False, seen=()):
        """What a name means in a module: an Item, the path of something in another library, or None."""
        if (module, name, namespace) in seen:
            return None
        seen = (*seen, (module, name, namespace))

        foreign = None
        for is_public, target in module.names.get(name, []):
            # A private name also hides what a public glob imports.
            is_hidden = only_public and not is_public
            if isinstance(target, list):
                target = self.resolve(module, target, namespace, seen, only_public=only_public and is_public)
            if isinstance(target, str):
                foreign = foreign if is_hidden else target
            elif target and NAMESPACES[target.kind] == namespace:
                if is_hidden:
                    return None
                aliased = target.alias and self.resolve(target.parent, target.alias, namespace, seen)
                return aliased if isinstance(aliased, Item) else target
        if foreign:
            return foreign

        found = (self.lookup(other, name, namespace, only_public, seen) for other in self.globbed(module, only_public, seen))
        return next(filter(None, found), None)

    def globbed(self, module, only_public, seen=()):
        paths = [path for is_public, path in module.globs if is_public or not only_public]
        return [other for path in paths if isinstance(other := self.resolve(module, path, "type", seen), Item)]

    def resolve(self, module, path, namespace="type", seen=(), only_public=False):
        """Like `lookup`, for a path. `only_public` applies to its last name."""
        *front, name = path
        if front:
            module = self.resolve(module, front, "type", seen)
        if not isinstance(module, Item):
            return module and f"{module}::{name}"

        special = {"crate": module.library, "self": module, "super": module.parent}
        if not front:
            special |= self.libraries
        if name in special:
            return special[name] if namespace == "type" else None
        return self.lookup(module, name, namespace, only_public, seen) or (None if front else name)

    def exports(self, module):
        """Yields name, namespace and target of everything that other packages can name in a module."""
        names = set(module.names) - {"_"}
        for other in self.globbed(module, only_public=True):
            names.update(name for name, _, _ in self.exports(other))

        for name in sorted(names):
            for namespace in ("type", "value", "macro"):
                target = self.lookup(module, name, namespace, only_public=True)
                if isinstance(target, Item) or (target and namespace == "type"):
                    yield name, namespace, target

    def implementations(self):
        """Yields module, type, the tokens of the trait, and body of each `impl` for a type of the workspace."""
        for module, tokens in self.impls:
            head = take_generics(tokens[:-1])[1]
            head = head[:find(head, ["where"])]
            middle = find(head, ["for"])
            trait = head[:middle] if middle < len(head) else []
            subject = head[middle + 1:] if trait else head

            owner = self.resolve(module, path_of(subject))
            if isinstance(owner, Item):
                yield module, owner, trait, tokens[-1]


def path_of(tokens):
    return render(tokens).split("<")[0].removeprefix("dyn ").split("::")


def read_module(folder, name):
    file = folder / f"{name}.rs"
    return parse((file if file.exists() else folder / name / "mod.rs").read_text("utf-8"))


def read_use(module, is_public, prefix, tokens):
    *front, last = prefix + [token for token in tokens if token != "::"]
    if is_group(last):
        for part in split(last):
            read_use(module, is_public, front, part)
    elif last == "*":
        module.globs.append((is_public, front))
    elif front[-1:] == ["as"]:
        module.add(last, is_public, front[:-1])
    elif last == "self":
        module.add(front[-1], is_public, front)
    else:
        module.add(last, is_public, [*front, last])
