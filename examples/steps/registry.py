#!/usr/bin/env python3
"""A sample provider for DNS records, certificates and inventory entries, which it stores in a JSON file. Each is stored under the key of
its call, so that a repeated call has no effect and the provider can report the outcome of a call (x/lookup). A later call for the same
name, as in a renewal, returns what exists.

    registry.py          starts the provider
    registry.py schema   prints its schema

Configuration:
  file    the JSON file
  log     optional; gets a line for each call
  refuse  optional, for tests: while this file exists, `enter` is denied
  hold    optional, for tests: a folder. A call waits while it contains `before-ACTION` or `after-ACTION`
"""
import json
import os
import sys
import time
import uuid

TEXT = {"type": "string", "required": True}
MADE = {"type": "object({id=string,name=string})"}
SCHEMA = {
    "name": "registry", "version": "1.0.0", "protocol": "1",
    "config": {"file": TEXT, "log": {"type": "string"}, "refuse": {"type": "string"}, "hold": {"type": "string"}},
    "actions": {
        "record_create": {"attrs": {"name": TEXT, "ttl": {"type": "number", "default": 300}}, "outputs": MADE},
        "sign": {"attrs": {"name": TEXT, "record": TEXT, "secret": {"type": "string", "x_sensitive": True}}, "outputs": MADE},
        "enter": {"attrs": {"name": TEXT, "certificate": TEXT}, "outputs": MADE},
        "remove": {"attrs": {"id": TEXT}}},
    "x_extensions": {"call_context": True, "lookup": True}}
config = {}
HOST = os.getppid()


def things(change=None):
    path = config["file"]
    found = json.load(open(path)) if os.path.exists(path) else {}
    if change:
        change(found)
        with open(path + ".new", "w") as file:
            json.dump(found, file)
        os.replace(path + ".new", path)
    return found


def note(line):
    if config.get("log"):
        with open(config["log"], "a") as file:
            file.write(line + "\n")


def hold(place, action):
    path = os.path.join(config["hold"], place + "-" + action) if config.get("hold") else None
    while path and os.path.exists(path) and os.getppid() == HOST:
        time.sleep(0.02)
    # The host was killed.
    if os.getppid() != HOST:
        sys.exit(1)


def made(key, thing):
    return {"outputs": {"id": key, "name": thing["name"]}, "undo": {"action": "remove", "attrs": {"id": key}}}


def execute(params):
    action, attrs = params.get("action"), params.get("attrs", {})
    if not config:
        return {"error": {"code": "invalid_request", "message": "`configure` must be called before `execute`"}}
    if action not in SCHEMA["actions"]:
        return {"error": {"code": "unknown_action", "message": "no such action: %s" % action}}

    # A host without the extension `call_context` sends no key.
    key = params["x_call"]["key"] if "x_call" in params else uuid.uuid4().hex
    note("begin %s %s" % (action, key))
    hold("before", action)
    if action == "remove":
        gone = things(lambda all: all.pop(attrs["id"], None))
        note("done remove %s" % attrs["id"])
        answer = {"result": {"outputs": {}}}
    elif action == "enter" and config.get("refuse") and os.path.exists(config["refuse"]):
        answer = {"error": {"code": "denied", "message": "the inventory takes no more"}}
    else:
        thing = {"kind": action, "name": attrs["name"]}
        owner = next((known for known, other in things().items() if other == thing), key)
        if owner == key:
            things(lambda all: all.setdefault(key, thing))
            note("done %s %s" % (action, key))
            answer = {"result": made(key, thing)}
        else:
            # Without an undo, because this call has not made it.
            note("found %s %s" % (action, owner))
            answer = {"result": {"outputs": made(owner, thing)["outputs"]}}
    hold("after", action)
    return answer


def lookup(params):
    key = params["key"]
    if "/undo/" in key:
        state = "absent" if key.split("/undo/")[0] in things() else "done"
        return {"result": {"state": state}}
    thing = things().get(key)
    return {"result": {"state": "done", **made(key, thing)} if thing else {"state": "absent"}}


def answer(request):
    method, params = request["method"], request.get("params", {})
    if method == "describe":
        return {"result": {"schema": SCHEMA}}
    if method == "configure":
        config.update(params.get("config", {}))
        return {"result": {}}
    if method == "execute":
        return execute(params)
    if method == "x/lookup":
        return lookup(params)
    if method == "shutdown":
        return {"result": {}}
    return {"error": {"code": "unknown_method", "message": "no such method: " + method}}


if __name__ == "__main__":
    if sys.argv[1:] == ["schema"]:
        print(json.dumps(SCHEMA))
        sys.exit(0)
    for line in sys.stdin:
        if line.strip():
            request = json.loads(line)
            print(json.dumps({"id": request["id"], **answer(request)}), flush=True)
            if request["method"] == "shutdown":
                break
