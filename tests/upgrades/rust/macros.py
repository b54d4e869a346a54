"""Expands `macro_rules!`, with which the libraries define settings, enums and some methods."""

from tokens import Group, find, is_group

REPEATS = ["*", "+", "?"]


class MismatchError(Exception):
    """The input doesn't fit a rule."""


def expand(name, library, rules, tokens):
    """Expands one call of a macro that `library` defines."""
    # A rule has four tokens: pattern, arrow, body and semicolon.
    for pattern, body in zip(rules[0::4], rules[2::4], strict=True):
        try:
            return substitute(body, match_all(pattern, tokens) | {"crate": [library]})
        except MismatchError:
            continue
    raise MismatchError(f"no rule of {name}! matches; extend fragment_end in {__file__}")


def repetition(tokens, position):
    """Reads what follows `$(…)`. Returns the separator as a list, the operator, and the next position."""
    if tokens[position] in REPEATS:
        return [], tokens[position], position + 1
    return [tokens[position]], tokens[position + 1], position + 2


def fragment_end(kind, tokens, start):
    first, second = (tokens[start:start + 2] + ["", ""])[:2]
    if kind == "vis":
        return start + 1 + is_group(second, "(") if first == "pub" else start

    word = "" if is_group(first) else first
    if first == "" or (kind == "ident" and not word.isidentifier()):
        raise MismatchError
    if kind in ("ident", "literal", "tt", "block", "lifetime"):
        return start + 1
    if kind in ("ty", "path"):
        return find(tokens, [",", ";", "=", "=>", ":"], start)

    # In an expression, `<` may be an operator.
    ends = (position for position in range(start, len(tokens)) if tokens[position] in (",", ";", "=>"))
    return next(ends, len(tokens))


def match_all(pattern, tokens):
    bound, end = match(pattern, tokens, 0)
    if end != len(tokens):
        raise MismatchError
    return bound


def match(pattern, tokens, position):
    """Returns the variables and the next position. A variable has a list of tokens, or a tuple of repetitions."""
    bound = {}
    index = 0
    while index < len(pattern):
        wanted = pattern[index]
        found = tokens[position] if position < len(tokens) else None
        if wanted == "$" and is_group(pattern[index + 1]):
            inner = pattern[index + 1]
            separator, operator, index = repetition(pattern, index + 2)
            rounds, position = match_repeated(inner, separator, tokens, position)
            if operator == "+" and not rounds:
                raise MismatchError
            bound |= {name: tuple(one[name] for one in rounds) for name in variables(inner)}
        elif wanted == "$":
            end = fragment_end(pattern[index + 3], tokens, position)
            bound[pattern[index + 1]] = tokens[position:end]
            position = end
            index += 4
        else:
            if is_group(wanted) and is_group(found, wanted.bracket):
                bound |= match_all(wanted, found)
            elif wanted != found:
                raise MismatchError
            position += 1
            index += 1
    return bound, position


def match_repeated(pattern, separator, tokens, position):
    rounds = []
    while position < len(tokens):
        try:
            bound, position = match(separator + pattern if rounds else pattern, tokens, position)
        except MismatchError:
            break
        rounds.append(bound)
    return rounds, position


def variables(tokens):
    for before, token in zip([None, *tokens], tokens, strict=False):
        if is_group(token):
            yield from variables(token)
        elif before == "$":
            yield token


def substitute(body, bound):
    result = []
    index = 0
    while index < len(body):
        token = body[index]
        if token != "$":
            result.append(Group(token.bracket, substitute(token, bound)) if is_group(token) else token)
            index += 1
        elif is_group(body[index + 1]):
            inner = body[index + 1]
            separator, _, index = repetition(body, index + 2)
            names = [name for name in variables(inner) if isinstance(bound.get(name), tuple)]
            for number, values in enumerate(zip(*(bound[name] for name in names), strict=True)):
                result += separator if number else []
                result += substitute(inner, bound | dict(zip(names, values, strict=True)))
        else:
            result += bound[body[index + 1]]
            index += 2
    return result
