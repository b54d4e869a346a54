#!/bin/sh
# Creates a small certificate authority for the x509 samples: ca.pem and ca.key in this directory. Only for tests: use your own CA in
# production.
set -eu
dir=${1:?"usage: make-ca.sh DIRECTORY"}
mkdir -p "$dir"
umask 077
# Its progress is only of interest if it fails.
said=$(openssl req -x509 -newkey rsa:2048 -nodes -sha256 -days 3650 -subj "/CN=Sample Choria CA" \
  -addext "basicConstraints=critical,CA:TRUE,pathlen:0" -addext "keyUsage=critical,keyCertSign,cRLSign" \
  -keyout "$dir/ca.key" -out "$dir/ca.pem" 2>&1) || { echo "make-ca.sh: openssl has failed: $said" >&2; exit 1; }
