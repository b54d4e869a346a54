#!/usr/bin/env python3
"""Defers, shuts down or upgrades servers, based on a file. In production, use your inventory system instead.

It supports networks with tokens, networks with certificates, which the section `certificates` signs, and plain ones.

    helper: /opt/helpers/decide.py --site /etc/choria/site.json
    helper_dry_run: true    # it has no side effects

site.json: {"version": "0.30.2", "brokers": "nats://broker.example.net:4222", "servers": {"web1.example.net": {"state": "active"}}}
States: active, hold (deferred), retired (shut down).
With tokens, add "issuer", the issuer's public key. Add "renewer" if Quartermaster has another caller ID than the one from `init`.
"""
import argparse
import json
import sys
from typing import Any, Dict, Optional

# The collective, the admin's caller ID and Quartermaster's caller IDs, by Choria's security provider.
NAMES = {
    "choria": ("choria", "choria=admin", "choria=quartermaster"),
    "file": ("mcollective", "choria=admin.mcollective", "choria=quartermaster.mcollective choria=provisioner.mcollective"),
}


def security(server: Dict[str, Any], issuer: Optional[str]) -> Dict[str, str]:
    """The settings for a token, a certificate or neither, depending on the key that the server has sent."""
    key, csr = server.get("ed25519_pubkey"), server.get("csr")
    if key and issuer:
        return {
            "plugin.security.provider": "choria",
            "plugin.security.choria.token_file": f"{key['directory']}/server.jwt",
            "plugin.security.choria.seed_file": f"{key['directory']}/server.seed",
            "plugin.security.issuer.names": "choria",
            "plugin.security.issuer.choria.public": issuer,
        }
    if csr:
        return {
            "plugin.security.provider": "file",
            "plugin.security.file.certificate": f"{csr['ssldir']}/certificate.pem",
            "plugin.security.file.key": f"{csr['ssldir']}/private.pem",
            "plugin.security.file.ca": f"{csr['ssldir']}/ca.pem",
        }
    # provisioning.jwt has the claim v2 in a network with tokens.
    if (server.get("jwt") or {}).get("v2"):
        sys.exit("this network uses tokens, so issuer is required in the --site file")
    return {"plugin.security.provider": "file"}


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

    settings = security(server, site.get("issuer"))
    collective, admin, renewer = NAMES[settings["plugin.security.provider"]]
    renewer = site.get("renewer", renewer)
    reply = {
        "configuration": {
            "identity": identity,
            "collectives": collective,
            "plugin.choria.middleware_hosts": site["brokers"],
            "plugin.choria.server.provision": "false",
            **settings,
        },
        # Without it, the server can never be renewed.
        # They replace all policies of the server, so add what your operators may do.
        "action_policies": {
            "choria_provision.policy": f"policy default deny\nallow\t{renewer}\treprovision\t*\t*\n",
            "rpcutil.policy": f"policy default deny\nallow\t{admin}\tping\t*\t*\n",
        },
    }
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
