#!/usr/bin/env python3
"""A provider that logs its calls to `calls`. The file `form` selects a deviation from the protocol."""

import json
import sys
from pathlib import Path

HERE = Path(__file__).parent
FORM = (HERE / "form").read_text()
ATTRS = {"name": {"type": "string"}}
MAKE = {"attrs": ATTRS, "outputs": {"type": "object({id=string})"}}
ACTIONS = {"make": MAKE, "remove": {"attrs": {"name": {"type": "string"}}}}
SCHEMA = {"name": "forms", "version": "1", "protocol": "1", "actions": ACTIONS}

if FORM == "values":
    SCHEMA["config"] = {"folder": {"type": "string", "x_path": True}}
    ATTRS["map"] = {"type": "map(any)"}
    ATTRS["any"] = {"type": "any"}
    ATTRS["file"] = {"type": "string"}
    ATTRS["ttl"] = {"type": "number", "default": 300}
    ATTRS["text"] = {"type": "string", "default": '"quoted"'}
elif FORM == "default-in-string":
    ATTRS["list"] = {"type": "list(number)", "default": "[1,2]"}
elif FORM == "protocol-number":
    SCHEMA["protocol"] = 1
elif FORM == "no-version":
    del SCHEMA["version"]
elif FORM == "map-outputs":
    MAKE["outputs"] = {"type": "map(string)"}


def error(code, message):
    return {"error": {"code": code, "message": message}}


def execute(params):
    undo = params.get("undo")
    if FORM == "boolean" and not isinstance(undo, (bool, type(None))):
        return error("invalid_request", "`undo` is missing or of another type")
    if FORM == "no-undo-member" and undo is not None:
        return error("invalid_request", "unknown member undo")
    if params["action"] not in ACTIONS:
        return error("unknown_action", params["action"])
    log(params["action"], params["attrs"])
    if params["action"] == "remove":
        return {"result": {}}
    if FORM.startswith("error:"):
        return error(FORM.partition(":")[2], "the service could not undo this type of change")
    remove = {"action": "remove", "attrs": {"name": params["attrs"].get("name")}}
    result = {"outputs": {"id": "1"}, "undo": remove}
    if FORM == "bare-outputs":
        result = {"id": "1"}
    elif FORM == "inverse":
        result["inverse"] = result.pop("undo")
    elif FORM == "undo-list":
        result["undo"] = [remove, {"action": "remove", "attrs": {"name": "more"}}]
    elif FORM == "truth" and not undo:
        del result["undo"]
    return {"result": result}


def log(what, values):
    with (HERE / "calls").open("a") as calls:
        print(what, json.dumps(values, sort_keys=True, separators=(",", ":")), file=calls)


def answer(method, params):
    if method == "describe":
        return {"result": SCHEMA if FORM == "bare-describe" else {"schema": SCHEMA}}
    if method == "execute":
        return execute(params)
    if method == "configure" and FORM in ("values", "reads-config") and params["config"]:
        log("configure", params["config"])
    return {"result": {}} if method in ("configure", "shutdown") else error("unknown_method", method)


if sys.argv[1:] == ["schema"]:
    print(json.dumps({"schema": SCHEMA} if FORM == "wrapped-schema" else SCHEMA))
    sys.exit()
for request in map(json.loads, sys.stdin):
    print(json.dumps({"id": request["id"], **answer(request["method"], request["params"])}), flush=True)
    if request["method"] == "shutdown":
        break
