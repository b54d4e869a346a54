"""Handles the protocol of providers. Copy this file next to yours; it has no dependencies.

    import provider_kit
    provider_kit.run(SCHEMA, {"action": function}, configure)

A function gets the action's attributes as a dict. It returns its outputs as a dict, or (outputs, undo) with undo = (action, attributes),
or raises Failure("not_found", "no such zone"). Print only to sys.stderr, because standard output is used for the protocol. Return values
of type `any` inside another type, such as `map(any)`, as typed(value).
"""
import json
import os
import re
import signal
import sys
import traceback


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


def _plain(value):
    if isinstance(value, dict):
        if set(value) == {"value", "type"}:
            return value["value"]
        return {name: _plain(item) for name, item in value.items()}
    return [_plain(item) for item in value] if isinstance(value, list) else value


def _received(declared, values):
    """Removes the types that are sent with values of type `any` inside another type."""
    inside = [name for name, attr in (declared or {}).items() if re.search(r"\S\s*\bany\b", attr.get("type", ""))]
    return {name: _plain(value) if name in inside else value for name, value in (values or {}).items()}


def run(schema, actions, configure=lambda config: None):
    """Answers requests until the input ends. With the argument `schema`, only prints the schema."""
    if sys.argv[1:] == ["schema"]:
        print(json.dumps(schema, indent=2))
        return
    if sys.stdin.isatty():
        sys.exit("%s %s is a provider and is started by its host. To test it, run `quartermaster provider check %s`."
                 % (schema["name"], schema["version"], sys.argv[0]))
    out, sys.stdout = sys.stdout, sys.stderr  # so that a stray print does no harm
    state = {"configured": False}
    for line in iter(sys.stdin.buffer.readline, b""):  # only a line feed ends a line
        if line.strip():
            answer = _answer(json.loads(line), schema, actions, configure, state)
            if answer and not _say(out, json.dumps(answer) + "\n"):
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
