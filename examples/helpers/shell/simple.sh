#!/bin/sh
# A small helper for a plain network, where servers run with --disable-tls; others exit when they start with its reply.
# It defers machines without a known role. Needs jq.
#   helper: /opt/helpers/simple.sh nats://broker.example.net:4222
set -eu
brokers=${1:?"usage: simple.sh BROKERS"}

# The inventory is a string that contains JSON. Servers choose their own facts, so only accept known values.
exec jq --arg brokers "$brokers" '
  (.inventory | fromjson | .facts.role) as $role
  | if $role | IN("web", "db") then
      {
        configuration: {
          identity,
          collectives: "mcollective,\($role)",
          registerinterval: "300",
          "plugin.choria.middleware_hosts": $brokers,
          "plugin.choria.server.provision": "false",
          "plugin.security.provider": "file"
        }
      }
    else
      {defer: true, msg: "the machine has no role yet"}
    end'
