# Runs on a machine with systemd and the package. `nats`, `jq` and `port` are set.
set -e
mkdir -p /etc/choria/ssl /tmp/app/templates
cd /etc/choria/ssl
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
$new -subj /CN=ca -keyout ca.key -out ca.pem
$new -subj /CN=web1 -keyout private.pem -out certificate.pem -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE

pin=$(quartermaster-mesh init --broker "127.0.0.1:$port" --ca ca.pem --json | "$jq" -r .pin)
systemd-run "$nats" -c /etc/quartermaster/mesh/nats.conf
cp /etc/quartermaster/mesh/accounts/mesh-vault /etc/quartermaster/
install -m 0600 /etc/quartermaster/mesh/vault/key /etc/quartermaster/vault.key
printf 'SERVERS=127.0.0.1:%s\nPIN=%s\nVAULT_OPTIONS=--ca /etc/choria/ssl/ca.pem\n' "$port" "$pin" > /etc/default/quartermaster-vault
systemctl start quartermaster-mesh quartermaster-vault

cd /tmp/app
printf '[Service]\nExecStart=/bin/sh -c "sleep 3; grep -q good /etc/app.conf && exec sleep 1000"\n' > /etc/systemd/system/app.service
echo '${secret:password}' > templates/app.conf
cat > module.json <<'END'
{"files": [{"path": "/etc/app.conf", "template": "app.conf", "owner-at-runtime": "owned", "on-change": {"restart": "app.service", "start": true}}],
 "secrets": [{"name": "password"}], "rollout": {}}
END
echo good | quartermaster-mesh vault set own/app/password
quartermaster-mesh assign web1 app --module module.json --templates templates

# In provisioning mode, nothing happens yet.
echo plugin.choria.server.provision=true > /etc/choria/server.conf
systemctl enable --now quartermaster-join.path quartermaster-join
test ! -e /etc/quartermaster/machine.nk
quartermaster-mesh invite --choria | "$jq" -r 'to_entries[] | "\(.key)=\(.value)"' > /etc/choria/new
mv /etc/choria/new /etc/choria/server.conf
until systemctl is-active --quiet app; do sleep 0.5; done
systemctl is-enabled quartermaster-node quartermaster-engine

echo bad | quartermaster-mesh vault set own/app/password
quartermaster-mesh rollout status app --watch || true
grep good /etc/app.conf
systemctl is-active app
