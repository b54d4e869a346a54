"""Splits Rust source into token trees. A token is a string or a Group."""

import re

TOKEN = re.compile(
    r"""//[^\n]* | /\*.*?\*/
    | [bc]?r(\#*)".*?"\1 | [bc]?"(?:[^"\\]|\\.)*" | b?'(?:[^'\\]|\\.[^']*)'
    | (?:'|r\#)?\w+ | :: | -> | => | \S""",
    re.VERBOSE | re.DOTALL,
)
CLOSING = {"(": ")", "[": "]", "{": "}"}


class Group(list):
    """The tokens between two brackets."""

    def __init__(self, bracket, tokens=()):
        super().__init__(tokens)
        self.bracket = bracket


def is_group(token, brackets="([{"):
    return isinstance(token, Group) and token.bracket in brackets


def parse(source):
    """Drops comments. Documentation becomes an empty attribute, because macros match it."""
    stack = [[]]
    for match in TOKEN.finditer(source):
        token = match[0]
        if token in CLOSING:
            group = Group(token)
            stack[-1].append(group)
            stack.append(group)
        elif token in ")]}":
            stack.pop()
        elif token.startswith("///"):
            stack[-1] += ["#", Group("[", ["doc", "=", '""'])]
        elif not token.startswith(("//", "/*")):
            stack[-1].append(token)

    assert len(stack) == 1, "the brackets don't match"
    return stack[0]


def find(tokens, wanted, start=0):
    """The position of the first wanted token outside of angle brackets, or else the end."""
    depth = 0
    for position in range(start, len(tokens)):
        token = tokens[position]
        if depth <= 0 and token in wanted:
            return position
        depth += (token == "<") - (token == ">")
    return len(tokens)


def split(tokens):
    """The parts between commas."""
    start = 0
    while start < len(tokens):
        end = find(tokens, [","], start)
        yield tokens[start:end]
        start = end + 1


def take_generics(tokens):
    """Separates a leading `<…>` from the rest."""
    end = find(tokens, [">"], 1) + 1 if tokens[:1] == ["<"] else 0
    return tokens[:end], tokens[end:]


def take_prefix(tokens):
    """Returns the attributes of an item or field, whether it is `pub` without restriction, and the rest."""
    attributes = []
    start = 0
    while tokens[start:start + 1] == ["#"]:
        start += 3 if tokens[start + 1] == "!" else 2
        attributes.append(tokens[start - 1])

    rest = tokens[start:]
    if rest[:1] != ["pub"]:
        return attributes, False, rest

    is_restricted = is_group(rest[1], "(") and rest[1][:1] in (["crate"], ["super"], ["self"], ["in"])
    return attributes, not is_restricted, rest[2:] if is_restricted else rest[1:]


def items(tokens):
    """Splits the body of a module, trait or `impl` into its items."""
    start = 0
    for position, token in enumerate(tokens):
        ends_with_block = is_group(token, "{") and tokens[position + 1:position + 2] != [";"]
        if token == ";" or ends_with_block:
            yield tokens[start:position + ends_with_block]
            start = position + 1


def render(tokens):
    """One line that doesn't depend on how the source was formatted."""
    words = [token.bracket + render(token) + CLOSING[token.bracket] if is_group(token) else token for token in tokens]
    text = re.sub(r" ,(?= >|$)", "", " ".join(words))
    return re.sub(r"(?<=[<&?]) |(?<=::) | (?=[<>,:;])|(?<=[\w>])(?<!->) (?=\()", "", text)
