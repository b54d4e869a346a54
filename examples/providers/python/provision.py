#!/usr/bin/env python3
"""A helper as a provider: decides what each server becomes. docs/providers/writing.md shows how to configure it.

It supports networks with tokens, which need `issuer`, networks with certificates, which the section `certificates` signs, and plain ones.
"""
import json
import sys
from typing import Any, Dict, Optional

import provider_kit
from provider_kit import Failure

# The input of a helper. Values of type `any` are not checked.
SCHEMA = {
    "name": "site-helper", "version": "1.0.0", "protocol": "1",
    "config": {"brokers": {"type": "string", "required": True}, "issuer": {"type": "string"}, "renewer": {"type": "string"}},
    "actions": {"provision": {
        "description": "decide what a server becomes",
        "attrs": {"identity": {"type": "string", "required": True}, "inventory": {"type": "string", "required": True},
                  "csr": {"type": "any"}, "ed25519_pubkey": {"type": "any"}, "jwt": {"type": "any"},
                  # For `helper_dry_run`. This helper has no side effects, so it doesn't read the value.
                  "dry_run": {"type": "bool"}},
        "outputs": {"type": "any"}, "x_idempotent": True}}}
config = {}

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
        raise Failure("validation_failed", "this network uses tokens, so issuer is required in providers.helper.config")
    return {"plugin.security.provider": "file"}


def provision(server):
    facts = json.loads(server["inventory"]).get("facts") or {}
    if facts.get("broken"):
        raise Failure("conflict", "the machine says that it is broken")
    if not server["identity"].endswith(".example.net"):
        return {"defer": True, "msg": "not one of ours"}
    # Servers choose their own facts, so only accept known roles.
    role = facts.get("role") if facts.get("role") in ("web", "db") else "plain"
    print("%s becomes %s" % (server["identity"], role), file=sys.stderr)
    settings = security(server, config.get("issuer"))
    collective, admin, renewer = NAMES[settings["plugin.security.provider"]]
    # Without this policy, the server can never be renewed.
    policy = "policy default deny\nallow\t%s\treprovision\t*\t*\n" % (config.get("renewer") or renewer)
    policies = {"choria_provision.policy": policy, "rpcutil.policy": f"allow\t{admin}\tping\t*\t*\n"}
    return {"action_policies": policies, "configuration": {
        "identity": server["identity"],
        "collectives": f"{collective},{role}",
        "registerinterval": "300",
        "plugin.choria.middleware_hosts": config["brokers"],
        "plugin.choria.server.provision": "false",
        **settings}}


if __name__ == "__main__":
    provider_kit.run(SCHEMA, {"provision": provision}, config.update)
