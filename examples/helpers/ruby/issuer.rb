#!/usr/bin/env ruby
# frozen_string_literal: true

# For issuer networks: sets the permissions in the server's token, which the provisioner signs, and returns policies for both of Choria's
# authorisation systems. Without --issuer, it is for a network with certificates, which the section `certificates` signs.
#
#   helper: /opt/helpers/issuer.rb --brokers nats://broker.example.net:4222 --issuer PUBLIC_KEY --domain example.net
#   helper_dry_run: true    # it has no side effects
abort "issuer.rb needs Ruby 2.4 or later, and runs with #{RUBY_VERSION}." if (RUBY_VERSION.split(".").map(&:to_i) <=> [2, 4]) < 0

require "json"
require "optparse"

def rego(condition)
  "package io.choria.mcorpc.authpolicy\nimport rego.v1\n\ndefault allow := false\n\nallow if { #{condition} }\n"
end

options = { domain: "example.net" }
OptionParser.new do |parser|
  parser.on("--brokers URLS", "where servers connect to")
  parser.on("--issuer KEY", "the issuer's public key, in hexadecimal")
  parser.on("--domain NAME", "domain of the servers; no other name gets a token")
  parser.on("--renewer ID", "caller ID of the provisioner's login `fleet`")
end.parse!(into: options)
abort "--brokers is required" unless options[:brokers]
tokens = options.key?(:issuer)
options[:renewer] ||= tokens ? "choria=quartermaster" : "choria=quartermaster.mcollective"

server = JSON.parse($stdin.read)
# With an exit status other than 0, this server fails and is retried later.
abort "no ed25519 key in the input: with certificates, leave out --issuer; with tokens, is features.ed25519 on?" if tokens && server["ed25519_pubkey"].nil?
abort "no CSR in the input: with tokens, --issuer is required" if !tokens && server["csr"].nil?
# Servers choose their names themselves.
unless /\A[a-z0-9-]+\.#{Regexp.escape(options[:domain])}\z/.match?(server["identity"])
  abort "#{server["identity"].inspect} is not a host name in #{options[:domain]}"
end

# The inventory is a string that contains JSON. Servers choose their own facts, so only accept known roles, and base no permission on them.
role = JSON.parse(server["inventory"]).dig("facts", "role")
collectives = [tokens ? "choria" : "mcollective", *(%w[web db] & [role])]

if tokens
  directory = server["ed25519_pubkey"]["directory"]
  security = {
    "plugin.security.provider" => "choria",
    "plugin.security.choria.token_file" => "#{directory}/server.jwt",
    "plugin.security.choria.seed_file" => "#{directory}/server.seed",
    "plugin.security.issuer.names" => "choria",
    "plugin.security.issuer.choria.public" => options[:issuer]
  }
  # exp is a date in seconds since 1970, not a duration. Leave it out for the configured validity.
  claims = {
    "ou" => "choria",
    "collectives" => collectives,
    "permissions" => { "submission" => true },
    "exp" => Time.now.to_i + 90 * 24 * 3600
  }
else
  directory = server["csr"]["ssldir"]
  security = {
    "plugin.security.provider" => "file",
    "plugin.security.file.certificate" => "#{directory}/certificate.pem",
    "plugin.security.file.key" => "#{directory}/private.pem",
    "plugin.security.file.ca" => "#{directory}/ca.pem"
  }
end

puts JSON.generate(
  "server_claims" => claims,
  "configuration" => security.merge(
    "identity" => server["identity"],
    "collectives" => collectives.join(","),
    "plugin.choria.middleware_hosts" => options[:brokers],
    "plugin.choria.server.provision" => "false"
  ),
  "action_policies" => {
    # Without it, the server can never be renewed.
    "choria_provision.policy" => "policy default deny\nallow\t#{options[:renewer]}\treprovision\t*\t*\n",
    # These replace all policies of the server, so add what your operators may do.
    "rpcutil.policy" => "policy default deny\nallow\t*\tping\t*\t*\n"
  },
  # A server only reads these if its configuration has "rpcauthprovider" => "rego_policy".
  "opa_policies" => {
    "choria_provision.rego" => rego("input.callerid == #{options[:renewer].to_json}; input.action == \"reprovision\""),
    "rpcutil.rego" => rego('input.action == "ping"')
  }
)
