#!/bin/sh
# Starts PostgreSQL and Debian's PuppetDB on a machine of `Machine::boot`, with certificates from a new CA for PuppetDB
# and for the Puppet agent. The machine shares the network, so the arguments are free ports: PostgreSQL, HTTP and HTTPS.
set -eu
mkdir -p /srv/puppetdb/conf.d /srv/puppetdb/var
cd /srv/puppetdb

version=$(find /usr/lib/postgresql -mindepth 1 -maxdepth 1 -printf '%f\n' | sort -n | tail -n 1)
rm -rf /etc/postgresql/*
pg_createcluster "$version" test --port "$1" --locale C.UTF-8 -o listen_addresses=localhost -o fsync=off -- --no-sync
systemctl daemon-reload
systemctl start "postgresql@$version-test"
runuser -u postgres -- psql --port "$1" --set ON_ERROR_STOP=1 <<'END'
create user puppetdb password 'test';
create database puppetdb owner puppetdb;
\connect puppetdb
create extension pg_trgm;
END

openssl req -x509 -newkey rsa:2048 -nodes -subj '/CN=Test CA' -keyout ca.key -out ca.pem
# certify NAME KEY CERTIFICATE
certify() {
    mkdir -p "$(dirname "$2")" "$(dirname "$3")"
    openssl req -x509 -newkey rsa:2048 -nodes -subj "/CN=$1" -CA ca.pem -CAkey ca.key -keyout "$2" -out "$3" \
        -addext "subjectAltName=DNS:$1" -addext basicConstraints=CA:false
}
certify puppetdb.example.net server.key server.pem
certify "$(puppet config print certname)" "$(puppet config print hostprivkey)" "$(puppet config print hostcert)"
cp ca.pem "$(puppet config print localcacert)"
echo '127.0.0.1 puppetdb.example.net' >>/etc/hosts

cp /etc/puppetdb/conf.d/auth.conf conf.d/
cat >conf.d/test.ini <<END
[global]
vardir = $PWD/var
[puppetdb]
disable-update-checking = true
[database]
subname = //127.0.0.1:$1/puppetdb
username = puppetdb
password = test
[jetty]
host = 127.0.0.1
port = $2
ssl-host = 127.0.0.1
ssl-port = $3
ssl-key = $PWD/server.key
ssl-cert = $PWD/server.pem
ssl-ca-cert = $PWD/ca.pem
END

/usr/bin/java -Xmx512m -XX:TieredStopAtLevel=1 -cp /usr/share/puppetdb/puppetdb.jar clojure.main \
    -m puppetlabs.puppetdb.core services --config conf.d --bootstrap-config /etc/puppetdb/bootstrap.cfg \
    >/tmp/puppetdb.log 2>&1 &
