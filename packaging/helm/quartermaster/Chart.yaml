apiVersion: v2
name: quartermaster
description: Provisions new servers of a Choria network
type: application
# Both are the version of Cargo.toml.
version: 0.7.0
appVersion: 0.7.0
