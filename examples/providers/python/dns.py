#!/usr/bin/env python3
"""A sample provider for DNS records, which it stores in a JSON file."""
import json
import os
import re
import sys

import provider_kit
from provider_kit import Failure

SCHEMA = {
    "name": "dns", "version": "1.0.0", "protocol": "1",
    "config": {"file": {"type": "string", "required": True, "description": "the file with the records"}},
    "actions": {
        "record_create": {
            "description": "create one record, unless it exists",
            "attrs": {"zone": {"type": "string", "required": True}, "name": {"type": "string", "required": True},
                      "ttl": {"type": "number", "default": 300}},
            "outputs": {"type": "object({fqdn=string})"}, "x_returns_undo": True},
        "record_delete": {"attrs": {"fqdn": {"type": "string", "required": True}}, "x_idempotent": True}}}
config = {}


def records(change=lambda records: None):
    path = config["file"]
    found = json.load(open(path)) if os.path.exists(path) else {}
    change(found)
    with open(path + ".new", "w") as file:
        json.dump(found, file)
    os.replace(path + ".new", path)
    return found


def record_create(attrs):
    if attrs["ttl"] < 30:
        raise Failure("validation_failed", "ttl below 30")
    # The name may come from a server's facts, and `*` would be a wildcard.
    if not re.fullmatch(r"[\w-]+(\.[\w-]+)*", attrs["name"]):
        raise Failure("validation_failed", "name is not a host name")
    fqdn = attrs["name"] + "." + attrs["zone"]
    # A renewal repeats the step. The record is older than this call, so there is nothing to undo.
    if fqdn in records():
        records(lambda all: all.update({fqdn: attrs["ttl"]}))
        return {"fqdn": fqdn}
    records(lambda all: all.update({fqdn: attrs["ttl"]}))
    print("created " + fqdn, file=sys.stderr)
    return {"fqdn": fqdn}, ("record_delete", {"fqdn": fqdn})


def record_delete(attrs):
    if attrs["fqdn"] not in records():
        raise Failure("not_found", attrs["fqdn"] + " does not exist")
    records(lambda all: all.pop(attrs["fqdn"]))


if __name__ == "__main__":
    provider_kit.run(SCHEMA, {"record_create": record_create, "record_delete": record_delete}, config.update)
