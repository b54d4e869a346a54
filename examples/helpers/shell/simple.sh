#!/bin/sh
# A small helper for a network with certificates, which the section `certificates` signs, or for a plain one.
# It defers machines without a known role. Needs jq.
#   helper: /opt/helpers/simple.sh nats://broker.example.net:4222 example.net choria=quartermaster.mcollective
#   helper_dry_run: true    # it has no side effects
set -eu
brokers=${1:?"usage: simple.sh BROKERS [DOMAIN [CALLER ID OF THE PROVISIONER]]"}
command -v jq >/dev/null || { echo "simple.sh needs the program jq, which is not in the PATH." >&2; exit 1; }

# The inventory is a string that contains JSON. Servers choose their own names and facts, so only accept known values.
exec jq --arg brokers "$brokers" --arg domain "${2:-example.net}" --arg renewer "${3:-choria=provisioner.mcollective}" '
  (.inventory | fromjson | .facts.role) as $role
  | if .identity | endswith("." + $domain) and (rtrimstr("." + $domain) | test("\\A[a-z0-9-]+\\z")) | not then
      error("this is not a host name in \($domain)")
    elif $role == "web" or $role == "db" then
      {
        configuration: ({
          identity,
          collectives: "mcollective,\($role)",
          registerinterval: "300",
          "plugin.choria.middleware_hosts": $brokers,
          "plugin.choria.server.provision": "false",
          "plugin.security.provider": "file"
        } + if .csr then {
          "plugin.security.file.certificate": "\(.csr.ssldir)/certificate.pem",
          "plugin.security.file.key": "\(.csr.ssldir)/private.pem",
          "plugin.security.file.ca": "\(.csr.ssldir)/ca.pem"
        } else {} end),
        # Without it, the server can never be renewed.
        # They replace all policies of the server, so add what your operators may do.
        action_policies: {
            "choria_provision.policy": "policy default deny\nallow\t\($renewer)\treprovision\t*\t*\n",
            "rpcutil.policy": "policy default deny\nallow\tchoria=admin.mcollective\tping\t*\t*\n"
        }
      }
    else
      {defer: true, msg: "the machine has no role yet"}
    end'
