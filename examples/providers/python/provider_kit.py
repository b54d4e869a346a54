"""Handles the protocol of providers. Copy this file next to yours; it has no dependencies.

    import provider_kit
    provider_kit.run(SCHEMA, {"action": function}, configure)

A function gets the action's attributes as a dict. It returns its outputs as a dict, or (outputs, undo) with undo = (action, attributes),
or raises Failure("not_found", "no such zone"). What it or its child programs print is logged, and their standard input is empty. Return
values of type `any` inside another type, such as `map(any)`, as typed(value).
"""
import json
import os
import re
import signal
import sys
import traceback
from typing import Any, BinaryIO, Dict, List, TextIO, Tuple

MAX_LINE, MAX_VALUES, MAX_LEVELS = 16 << 20, 200000, 128


class Failure(Exception):
    """Why an action failed: a code, a short message, and optional details."""

    def __init__(self, code, message, detail=None):
        super().__init__(message)
        self.answer = {"code": code, "message": message}
        if detail:
            self.answer["detail"] = detail


def typed(value):
    """A value with its type, as required for `any` inside another type."""
    return value if value is None else {"value": value, "type": _type(value)}


def _type(value):
    if isinstance(value, dict):
        return ["object", {name: _type(item) for name, item in value.items()}]
    if isinstance(value, list):
        return ["tuple", [_type(item) for item in value]]
    return {bool: "bool", int: "number", float: "number", str: "string"}.get(type(value), "dynamic")


def _read_type(words: List[str]) -> Tuple[str, Any]:
    """Takes one type from the end of `words`. Returns its name and its parts: a type, a list of types, or types by field."""
    name, parts = words.pop(), None
    if words and words[-1] == "(":
        words.pop()
        if name in ("tuple", "object"):
            words.pop()
            fields = []
            while words[-1] not in "]}":
                field = words.pop() if name == "object" else ""
                fields.append((field, _read_type(words)))
            words.pop()
            parts = dict(fields) if name == "object" else [part for _, part in fields]
        else:
            parts = _read_type(words)
        words.pop()
    return parts if name == "optional" else (name, parts)


def _plain(declared: Tuple[str, Any], value: Any) -> Any:
    """Removes the type from each part of `value` that is declared as `any`."""
    name, parts = declared
    if name == "any" and isinstance(value, dict) and set(value) == {"value", "type"}:
        return value["value"]
    if name in ("list", "set") and isinstance(value, list):
        return [_plain(parts, item) for item in value]
    if name == "tuple" and isinstance(value, list) and len(value) == len(parts):
        return [_plain(part, item) for part, item in zip(parts, value)]
    if name == "map" and isinstance(value, dict):
        return {key: _plain(parts, item) for key, item in value.items()}
    if name == "object" and isinstance(value, dict):
        return {key: _plain(parts[key], item) if key in parts else item for key, item in value.items()}
    return value


def _received(declared, values):
    """Removes the types that are sent with values of type `any` inside another type."""
    values = dict(values or {})
    for name, attr in (declared or {}).items():
        words = re.findall(r"[\w-]+|[][(){}]", attr.get("type") or "")
        if name in values and "any" in words[1:]:
            values[name] = _plain(_read_type(words[::-1]), values[name])
    return values


def _take_pipes() -> Tuple[BinaryIO, TextIO]:
    """Moves the protocol to descriptors that child programs don't inherit."""
    requests, answers = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "w")
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    os.dup2(2, 1)
    sys.stdout.flush()
    sys.stdout = sys.stderr
    return requests, answers


def _fits(line: str) -> bool:
    """Whether a line of JSON is within the limits of the host."""
    if len(line) >= MAX_LINE:
        return False
    level = values = 0
    for mark in re.findall(r"[][{},]", re.sub(r'"[^"]*"', "", re.sub(r"\\.", "", line))):
        level += (mark in "[{") - (mark in "]}")
        values += mark in "[{,"
        if level > MAX_LEVELS or values > MAX_VALUES:
            return False
    return True


def _encode(answer: Dict[str, Any]) -> str:
    """The answer as JSON, or an error that keeps the undo if the result can't be sent."""
    try:
        line = json.dumps(answer, allow_nan=False)
        if _fits(line):
            return line
        why = "the result has more than 16 MiB, 200,000 values or 128 levels"
    except (TypeError, ValueError, RecursionError) as problem:
        why = "the result is not JSON: %s" % problem
    error, undo = {"code": "internal_error", "message": why}, answer.get("result", {}).get("undo")
    return _encode({"id": answer["id"], "error": dict(error, x_undo=undo) if undo else error})


def run(schema, actions, configure=lambda config: None):
    """Answers requests until the input ends. With the argument `schema`, only prints the schema."""
    if sys.argv[1:] == ["schema"]:
        print(json.dumps(schema, indent=2))
        return
    if sys.stdin.isatty():
        sys.exit("%s %s is a provider and is started by its host. To test it, run `quartermaster provider check %s`."
                 % (schema["name"], schema["version"], sys.argv[0]))
    requests, out = _take_pipes()
    state = {"configured": False}
    for line in iter(requests.readline, b""):  # only a line feed ends a line
        if line.strip():
            answer = _answer(json.loads(line), schema, actions, configure, state)
            if answer and not _say(out, _encode(answer) + "\n"):
                break
            if state.get("over"):
                return
    if os.getpgrp() == os.getpid():  # the host has ended: also end everything that was started here
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        os.killpg(0, signal.SIGTERM)


def _say(out, text):
    try:
        out.write(text)
        out.flush()
        return True
    except BrokenPipeError:
        return False


def _answer(frame, schema, actions, configure, state):
    if "id" not in frame:
        return None  # a notification, which gets no answer
    try:
        return {"id": frame["id"], "result": _result(frame, schema, actions, configure, state)}
    except Failure as failure:
        return {"id": frame["id"], "error": failure.answer}
    except Exception as error:
        traceback.print_exc()
        return {"id": frame["id"], "error": {"code": "internal_error", "message": type(error).__name__}}


def _result(frame, schema, actions, configure, state):
    method, params = frame.get("method"), frame.get("params")
    if method == "describe":
        return {"schema": schema}
    if method == "shutdown":
        state["over"] = True
        return {}
    if method not in ("configure", "execute"):
        raise Failure("unknown_method", "no such method: %s" % method)
    if not isinstance(params, dict):
        raise Failure("invalid_request", "`params` should be an object")
    if method == "configure":
        configure(_received(schema.get("config"), params.get("config")))
        state["configured"] = True
        return {}
    if not state["configured"]:
        raise Failure("invalid_request", "`configure` must be called before `execute`")
    name, wanted = params.get("action"), params.get("undo")
    if name not in actions:
        raise Failure("unknown_action", "no such action: %s" % name)
    if wanted is not None and not isinstance(wanted, dict):
        raise Failure("invalid_request", "`undo` should be an object")
    result = actions[name](_received(schema["actions"][name].get("attrs"), params.get("attrs")))
    outputs, undo = result if isinstance(result, tuple) else (result, None)
    answer = {"outputs": outputs or {}}
    if undo and wanted is not None:
        answer["undo"] = {"action": undo[0], "attrs": undo[1]}
    return answer
