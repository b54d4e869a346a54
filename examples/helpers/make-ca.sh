#!/bin/sh
# Creates a small certificate authority for the x509 samples: ca.pem and ca.key in this directory. Only for tests: use your own CA in
# production.
set -eu
dir=${1:?"usage: make-ca.sh DIRECTORY"}
command -v openssl >/dev/null || { echo "make-ca.sh needs the program openssl, which is not in the PATH." >&2; exit 1; }
mkdir -p "$dir"
umask 077
# With -addext, OpenSSL 1.1.1 would write an extension twice, and Choria refuses such a certificate.
config='[req]
distinguished_name = name
x509_extensions = authority
[name]
[authority]
basicConstraints = critical, CA:TRUE, pathlen:0
keyUsage = critical, keyCertSign, cRLSign
subjectKeyIdentifier = hash'
# Its progress is only of interest if it fails.
said=$(echo "$config" | openssl req -x509 -config /dev/stdin -newkey rsa:2048 -nodes -sha256 -days 3650 -subj "/CN=Sample Choria CA" \
  -keyout "$dir/ca.key" -out "$dir/ca.pem" 2>&1) || { echo "make-ca.sh: openssl has failed: $said" >&2; exit 1; }
