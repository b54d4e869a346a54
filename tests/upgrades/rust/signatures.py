"""Describes items as lines of text, without what callers can't depend on, such as the names of parameters."""

from tokens import (
    Group,
    find,
    is_group,
    items,
    render,
    split,
    take_generics,
    take_prefix,
)

QUALIFIERS = ["const", "async", "unsafe"]
NON_EXHAUSTIVE = ["non_exhaustive"]


def shipped_items(tokens):
    """Yields attributes, visibility and the other tokens of each item, with all features and without tests."""
    for item in items(tokens):
        attributes, is_public, rest = take_prefix(item)
        if len(rest) > 1 and is_shipped(attributes):
            yield attributes, is_public, rest


def is_shipped(attributes):
    conditions = [render(attribute[1]) for attribute in attributes if attribute[0] == "cfg"]
    return not any(condition.startswith(("test", "all(test", "not(feature")) for condition in conditions)


def take_qualifiers(item):
    count = 0
    while item[count] in QUALIFIERS and item[count + 1] in [*QUALIFIERS, "fn", "impl", "trait"]:
        count += 1
    return item[:count], item[count:]


def describe(attributes, item):
    """The facts of one item. `@` stands for its own name, which a re-export may change."""
    qualifiers, (kind, _, *rest) = take_qualifiers(item)
    if kind in ("const", "static"):
        return [render([kind, "@", *rest[:find(rest, ["="])]])]
    if kind == "type":
        return [render([kind, "@", *rest])]

    body = rest.pop() if rest and is_group(rest[-1], "{") else None
    generics, rest = take_generics(rest)
    if kind == "fn":
        return function(qualifiers, generics, rest)
    if rest and is_group(rest[0], "("):
        body = rest.pop(0)

    facts = [render([kind, "@", *generics, *rest]), *derived(attributes)]
    if kind == "trait":
        return [*facts, *members(body, are_public=True), listing("requires", required_members(body))]

    if kind == "enum":
        parts = list(variants(body))
        has_private_parts = False
    else:
        all_fields = list(fields(body or []))
        parts = [f"field .{field}" for is_public, field in all_fields if is_public]
        has_private_parts = len(parts) < len(all_fields)

    if not has_private_parts and NON_EXHAUSTIVE not in attributes:
        facts.append(listing("only", [part.split()[1].strip(".:") for part in parts]))
    return facts + parts


def listing(keyword, names):
    return " ".join([keyword, *(f".{name}" for name in sorted(set(names)))])


def required_members(body):
    """The names of a trait's members that have no default."""
    for _, _, item in shipped_items(body):
        kind, name, *rest = take_qualifiers(item)[1]
        has_default = is_group(rest[-1], "{") if kind == "fn" else find(rest, ["="]) < len(rest)
        if not has_default:
            yield name


def function(qualifiers, generics, rest):
    types = []
    for parameter in split(rest[0]):
        parameter = take_prefix(parameter)[2]
        if "self" not in parameter:
            parameter = parameter[find(parameter, [":"]) + 1:]
        types += [*(parameter[1:] if parameter[0] == "mut" else parameter), ","]

    # `const` is a fact of its own, so that a function may gain it.
    kept = [word for word in qualifiers if word != "const"]
    signature = render([*kept, "fn", "@", *generics, Group("(", types), *rest[1:]]).replace("@ ", "@")
    return [signature, "const fn @"] if "const" in qualifiers else [signature]


def members(body, are_public=False):
    facts = []
    for attributes, is_public, item in shipped_items(body):
        kind, name = take_qualifiers(item)[1][:2]
        if (is_public or are_public) and kind in ("fn", "const", "type"):
            facts += [fact.replace("@", f".{name}") for fact in describe(attributes, item)]
    return facts


def fields(body):
    for number, field in enumerate(split(body)):
        attributes, is_public, rest = take_prefix(field)
        if is_shipped(attributes):
            yield is_public, render(rest) if body.bracket == "{" else f"{number}: {render(rest)}"


def variants(body):
    for variant in split(body):
        attributes, _, (name, *rest) = take_prefix(variant)
        if not is_shipped(attributes):
            continue

        has_fields = rest and is_group(rest[0])
        own = [f".{field}" for _, field in fields(rest[0])] if has_fields else []
        if NON_EXHAUSTIVE in attributes:
            yield f"variant .{name} {{..}}"
            yield from (f"variant .{name} {{{field}, ..}}" for field in own)
        elif has_fields:
            yield f"variant .{name} {{{', '.join(own)}}}"
        else:
            yield f"variant .{name}"


def derived(attributes):
    names = [path[-1] for attribute in attributes if attribute[0] == "derive" for path in split(attribute[1])]
    # thiserror implements both.
    if "Error" in names:
        names.append("Display")
    return [f"impl .{name}" for name in names]
