# For a provisioner's YAML file: creates a DNS record and a certificate before a server is configured, and an inventory entry after
# that. docs/providers/index.md explains the keys.
providers:
  dns:
    source: exec:registry.py
    config: {file: /var/lib/registry/dns.json}
  ca:
    source: exec:registry.py
    config: {file: /var/lib/registry/ca.json}
  cmdb:
    source: exec:registry.py
    config: {file: /var/lib/registry/cmdb.json, refuse: /var/lib/registry/refuse}

steps:
  before:
    - name: record
      provider: dns
      action: record_create
      attrs: {name: "${server.identity}", ttl: 60}
      tries: 3
      once: true
    - name: certificate
      provider: ca
      action: sign
      attrs:
        name: "${server.identity}"
        record: "${steps.record.id}"
        secret: "${helper.configuration[\"plugin.choria.server.provision\"]}"
      once: true
  after:
    - name: inventory
      provider: cmdb
      action: enter
      attrs: {name: "${server.identity}", certificate: "${steps.certificate.id}"}
      once: true
