#!/usr/bin/env python3
"""Defers, shuts down or upgrades servers, based on a file. In production, use your inventory system instead.

It is for a network with certificates, which the section `certificates` signs, or for a plain one.

    helper: /opt/helpers/decide.py --site /etc/choria/site.json
    helper_dry_run: true    # it has no side effects

site.json: {"version": "0.30.2", "brokers": "nats://broker.example.net:4222", "servers": {"web1.example.net": {"state": "active"}}}
States: active, hold (deferred), retired (shut down). "renewer" is the caller ID of the provisioner: after `init`, choria=quartermaster.mcollective.
"""
import argparse
import json
import sys


def decide(site, server):
    identity = server["identity"]
    inventory = json.loads(server["inventory"])
    known = site["servers"].get(identity)

    if known is None:
        return {"defer": True, "msg": f"{identity} is not in the inventory system"}
    if known["state"] == "hold":
        return {"defer": True, "msg": "on hold: " + known.get("why", "no reason given")}
    if known["state"] == "retired":
        return {"shutdown": True, "msg": "retired machine came up"}

    renewer = site.get("renewer", "choria=provisioner.mcollective")
    reply = {
        "configuration": {
            "identity": identity,
            "plugin.choria.middleware_hosts": site["brokers"],
            "plugin.choria.server.provision": "false",
            "plugin.security.provider": "file",
        },
        # Without it, the server can never be renewed.
        # They replace all policies of the server, so add what your operators may do.
        "action_policies": {
            "choria_provision.policy": f"policy default deny\nallow\t{renewer}\treprovision\t*\t*\n",
            "rpcutil.policy": "policy default deny\nallow\tchoria=admin.mcollective\tping\t*\t*\n",
        },
    }
    if server["csr"]:
        for key, name in [("certificate", "certificate.pem"), ("key", "private.pem"), ("ca", "ca.pem")]:
            reply["configuration"][f"plugin.security.file.{key}"] = f"{server['csr']['ssldir']}/{name}"
    # With features.upgrades, a server with another version is upgraded first. Then it restarts and is provisioned again, so the rest of
    # the reply is used only when the versions match.
    if inventory.get("upgradable") and inventory.get("version") != site["version"]:
        reply["upgrade"] = site["version"]
    return reply


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--site", required=True)
    options = parser.parse_args()
    with open(options.site, encoding="utf-8") as file:
        site = json.load(file)
    reply = decide(site, json.load(sys.stdin))
    if "msg" in reply:
        print(reply["msg"], file=sys.stderr)
    json.dump(reply, sys.stdout)


if __name__ == "__main__":
    main()
