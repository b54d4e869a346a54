#!/bin/sh
# A small helper that defers machines without a known role. Needs jq.
# It supports networks with tokens, which need --issuer, networks with certificates, which the section `certificates` signs, and plain ones.
#   helper: /opt/helpers/simple.sh --issuer PUBLIC_KEY nats://broker.example.net:4222 example.net
#   helper_dry_run: true    # it has no side effects
set -eu
usage="usage: simple.sh [--issuer PUBLIC_KEY] BROKERS [DOMAIN [CALLER ID OF THE PROVISIONER]]"
issuer=
if [ "${1:-}" = --issuer ]; then
  issuer=${2:?"$usage"}
  shift 2
fi
brokers=${1:?"$usage"}
command -v jq >/dev/null || { echo "simple.sh needs the program jq, which is not in the PATH." >&2; exit 1; }

# The inventory is a string that contains JSON. Servers choose their own names and facts, so only accept known values.
exec jq --arg brokers "$brokers" --arg domain "${2:-example.net}" --arg renewer "${3:-}" --arg issuer "$issuer" '
  def tokens: .ed25519_pubkey and $issuer != "";

  # provisioning.jwt has the claim v2 in a network with tokens.
  def security:
    if tokens then {
      "plugin.security.provider": "choria",
      "plugin.security.choria.token_file": "\(.ed25519_pubkey.directory)/server.jwt",
      "plugin.security.choria.seed_file": "\(.ed25519_pubkey.directory)/server.seed",
      "plugin.security.issuer.names": "choria",
      "plugin.security.issuer.choria.public": $issuer
    } elif .csr then {
      "plugin.security.provider": "file",
      "plugin.security.file.certificate": "\(.csr.ssldir)/certificate.pem",
      "plugin.security.file.key": "\(.csr.ssldir)/private.pem",
      "plugin.security.file.ca": "\(.csr.ssldir)/ca.pem"
    } elif .jwt.v2 then error("this network uses tokens, so --issuer is required")
    else {"plugin.security.provider": "file"} end;

  # The collective and the caller IDs depend on the kind of network.
  (if tokens then {collective: "choria", admin: "choria=admin", renewer: "choria=quartermaster"}
   else {collective: "mcollective", admin: "choria=admin.mcollective", renewer: "choria=quartermaster.mcollective choria=provisioner.mcollective"}
   end) as $names
  | (if $renewer == "" then $names.renewer else $renewer end) as $renewer
  | (.inventory | fromjson | .facts.role) as $role
  | if .identity | endswith("." + $domain) and (rtrimstr("." + $domain) | test("\\A[a-z0-9-]+\\z")) | not then
      error("this is not a host name in \($domain)")
    elif $role == "web" or $role == "db" then
      {
        configuration: ({
          identity,
          collectives: "\($names.collective),\($role)",
          registerinterval: "300",
          "plugin.choria.middleware_hosts": $brokers,
          "plugin.choria.server.provision": "false"
        } + security),
        # Without it, the server can never be renewed.
        # They replace all policies of the server, so add what your operators may do.
        action_policies: {
            "choria_provision.policy": "policy default deny\nallow\t\($renewer)\treprovision\t*\t*\n",
            "rpcutil.policy": "policy default deny\nallow\t\($names.admin)\tping\t*\t*\n"
        }
      }
    else
      {defer: true, msg: "the machine has no role yet"}
    end'
