#!/usr/bin/env python3
"""The site's helper as a provider, for a plain network or one with `certificates`: decides what each server becomes. docs/helpers.md shows how to configure it."""
import json
import sys

import provider_kit
from provider_kit import Failure

# The input of a helper. Values of type `any` are not checked.
SCHEMA = {
    "name": "site-helper", "version": "1.0.0", "protocol": "1",
    "config": {"brokers": {"type": "string", "required": True}, "renewer": {"type": "string"}},
    "actions": {"provision": {
        "description": "decide what a server becomes",
        "attrs": {"identity": {"type": "string", "required": True}, "inventory": {"type": "string", "required": True},
                  "csr": {"type": "any"}, "ed25519_pubkey": {"type": "any"}, "jwt": {"type": "any"},
                  # For `helper_dry_run`. This helper has no side effects, so it doesn't read the value.
                  "dry_run": {"type": "bool"}},
        "outputs": {"type": "any"}, "x_idempotent": True}}}
config = {}


def provision(server):
    facts = json.loads(server["inventory"]).get("facts") or {}
    if facts.get("broken"):
        raise Failure("conflict", "the machine says that it is broken")
    if not server["identity"].endswith(".example.net"):
        return {"defer": True, "msg": "not one of ours"}
    # Servers choose their own facts, so only accept known roles.
    role = facts.get("role") if facts.get("role") in ("web", "db") else "plain"
    print("%s becomes %s" % (server["identity"], role), file=sys.stderr)
    csr = server.get("csr")
    files = {"certificate": "certificate.pem", "key": "private.pem", "ca": "ca.pem"} if csr else {}
    # Without this policy, the server can never be renewed.
    policy = "policy default deny\nallow\t%s\treprovision\t*\t*\n" % (config.get("renewer") or "choria=provisioner.mcollective")
    policies = {"choria_provision.policy": policy, "rpcutil.policy": "allow\tchoria=admin.mcollective\tping\t*\t*\n"}
    return {"action_policies": policies, "configuration": {
        **{"plugin.security.file." + key: csr["ssldir"] + "/" + name for key, name in files.items()},
        "identity": server["identity"],
        "collectives": "mcollective," + role,
        "registerinterval": "300",
        "plugin.choria.middleware_hosts": config["brokers"],
        "plugin.choria.server.provision": "false",
        "plugin.security.provider": "file"}}


if __name__ == "__main__":
    provider_kit.run(SCHEMA, {"provision": provision}, config.update)
