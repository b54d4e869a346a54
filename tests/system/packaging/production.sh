# shellcheck shell=bash
# Follows docs/production.md on one machine, which is also the server web1. Each function is a step.
# The caller sets CHORIA to Choria's program, and BROKER and WEB to free ports.
set -eux

eventually() {
  local end=$((SECONDS + 90))
  until "$@"; do
    ((SECONDS < end)) || return 1
    sleep 1
  done
}

# follow PAGE WORDS: runs the first `sh` block of a page that has these words, and keeps its output under them.
follow() {
  local block
  block=$(awk -v words="$2" '
    $0 == "```sh" { text = ""; inside = 1; next }
    $0 == "```" && inside && index(text, words) { printf "%s", text; exit }
    $0 == "```" { inside = 0 }
    inside { text = text $0 "\n" }
  ' "/srv/docs/$1.md")
  test -n "$block"

  block=${block//--broker choria.example.net/--broker localhost:$BROKER --listen 127.0.0.2:$WEB}
  block=${block//0.0.0.0:8322/127.0.0.1:$WEB}
  eval "$block" >"/srv/printed/$2"
  echo "$1" >>/srv/followed
}

scp() { cp "${@/web1:/}"; }
ssh() { sh -ec "$2"; }

add_unit() {
  printf '[Service]\nUser=root\nExecStart=%s\n[Install]\nWantedBy=multi-user.target\n' "$CHORIA ${1#choria-} run --config=$2" \
    >"/etc/systemd/system/$1.service"
}

broker_listens() { (: <"/dev/tcp/127.0.0.1/$BROKER"); }
is_good() { quartermaster status --fail-on any; }
http_status() { curl --silent --output /dev/null --write-out '%{http_code}' "$@"; }

has_counted_servers() {
  local status
  status=$(quartermaster status) && [[ $status != *'not been counted'* ]]
}

start_services() {
  hostname choria.example.net
  echo '127.0.0.1 localhost' >/etc/hosts
  add_unit choria-broker /etc/choria/broker.conf
  add_unit choria-server /etc/choria/server.conf

  follow production 'init --broker'
  eventually broker_listens
  follow production 'check --connect &&'
  eventually quartermaster status
}

add_server() {
  hostname web1.example.net
  echo '127.0.0.1 web1.example.net localhost' >/etc/hosts
  mkdir -p /etc/ssh
  rm -f /etc/ssh/ssh_host_*
  ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
  follow admission quartermaster-evidence.path
  follow rescue quartermaster-rescue.timer

  follow production 'quartermaster invite'
  eventually is_good
  follow production 'quartermaster host web1'
}

set_up_alerts() {
  follow production read.token
  eventually is_good
  follow production --fail-on

  local address=http://127.0.0.1:$WEB token
  token=$(<provisioner/read.token)
  test "$(http_status "$address/metrics")" = 200
  test "$(http_status "$address/api/v1/status")" = 401
  test "$(http_status --header "Authorization: Bearer $token" "$address/api/v1/status")" = 200
}

back_up() {
  follow production 'tar -czf'
  eventually quartermaster status
  follow production 'removed > removed.new'
  eventually is_good
}

renew_logins() {
  local before
  before=$(</etc/quartermaster/fleet.jwt)
  follow production 'init --renew'
  eventually is_good
  test "$(</etc/quartermaster/fleet.jwt)" != "$before"
}

rotate_signer() {
  local before
  before=$(</etc/choria/server.jwt)
  follow production 'rotate signer'
  eventually is_good
  test "$(</etc/choria/server.jwt)" != "$before"
  mv offline /srv/safe
}

restore() {
  follow production 'tar -xzf'
  eventually quartermaster status
  follow production uninvite
  eventually has_counted_servers
  follow production --expiry-unknown
  eventually is_good
  quartermaster host web1.example.net | grep 'belongs to the machine'
}

mkdir -p /srv/site /srv/printed
cd /srv/site
"$1"
