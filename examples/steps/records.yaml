# Creates DNS records for one server. Run it in the repository's root folder:
#
#   quartermaster steps plan  examples/steps/records.yaml --server examples/steps/server.json
#   quartermaster steps apply examples/steps/records.yaml --server examples/steps/server.json --record-dir /tmp
#   quartermaster steps undo  /tmp/steps_….jsonl
#
# In the configuration of a provisioner, the same steps run for each server. docs/providers/index.md explains the keys.
providers:
  dns: {source: "exec:../providers/python/dns.py", config: {file: /tmp/records.json}}

steps:
  before:
    - name: address
      provider: dns
      action: record_create
      attrs: {zone: example.test, name: "${server.facts.hostname}"}
      once: true
    - name: alias
      provider: dns
      action: record_create
      attrs: {zone: example.test, name: "alias-of-${steps.address.fqdn}", ttl: 60}
      once: true
    - name: mail
      provider: dns
      action: record_create
      attrs: {zone: example.test, name: mail}
      when: "${server.facts.role == \"mail\"}"
      once: true
