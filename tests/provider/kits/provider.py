#!/usr/bin/env python3
"""A provider whose actions do what could corrupt the protocol."""

import datetime
import json
import subprocess
import sys

import provider_kit


def noisy(_attrs):
    print("printed")
    subprocess.run(["sh", "-c", "echo child; cat; ls -l /proc/$$/fd"], check=True)


def unsendable(attrs):
    deep = []
    for _ in range(200):
        deep = [deep]
    values = {"nan": float("nan"), "other": datetime.date.min, "large": "x" * (17 << 20)}
    value = dict(values, many=[0] * 300000, deep=deep)[attrs["kind"]]
    return {"value": value}, ("noisy", {})


def echo(attrs):
    print("got", json.dumps(attrs, sort_keys=True, separators=(",", ":")), file=sys.stderr)


with open("schema.json") as schema:
    provider_kit.run(json.load(schema), {"noisy": noisy, "unsendable": unsendable, "echo": echo})
