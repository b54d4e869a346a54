# shellcheck shell=bash
# Follows docs/production.md and docs/backup.md on one machine, which is also the server web1, and then on an empty
# one that replaces its broker and instance. Each function is a step.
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
  echo "$1 $2" >>/srv/followed
}

scp() { cp "${@/web1:/}"; }
ssh() { sh -ec "$2"; }

add_unit() {
  printf '[Service]\nUser=root\nExecStart=%s\n[Install]\nWantedBy=multi-user.target\n' "$CHORIA ${1#choria-} run --config=$2" \
    >"/etc/systemd/system/$1.service"
}

broker_listens() { (: <"/dev/tcp/127.0.0.1/$BROKER"); }
is_good() { quartermaster status --fail-on any; }
answers_operator() { HOME=/root client/choria ping | grep web1.example.net; }
http_status() { curl --silent --output /dev/null --write-out '%{http_code}' "$@"; }

has_counted_servers() {
  local status
  status=$(quartermaster status) && [[ $status != *'fleet scan has not finished'* ]]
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
  follow production 'install.sh --image'
  # As if the machine had booted from that image.
  systemctl start quartermaster-evidence.path quartermaster-rescue.timer

  follow production 'quartermaster invite'
  eventually is_good
  follow production 'quartermaster host web1'
}

set_up_alerts() {
  follow production listen=
  eventually is_good
  follow production --fail-on

  local address=http://127.0.0.1:$WEB token
  token=$(<provisioner/read.token)
  test "$(http_status "$address/metrics")" = 200
  test "$(http_status "$address/api/v1/status")" = 401
  test "$(http_status --header "Authorization: Bearer $token" "$address/api/v1/status")" = 200
}

back_up() {
  local process
  process=$(systemctl show quartermaster --value --property=MainPID)
  follow backup 'backup state.tar.gz'
  test "$(systemctl show quartermaster --value --property=MainPID)" = "$process"
  test "$(stat -c '%U %a' state.tar.gz)" = 'root 600'
  test -z "$(find /var/lib/quartermaster/ ! -user quartermaster)"

  # The command also works outside of the site directory, and for the service's user, as in a container.
  (cd / && setpriv --reuid quartermaster --regid quartermaster --clear-groups quartermaster backup -) >/srv/piped
  tar -tzf /srv/piped ./journal.redb
  if setpriv --reuid 65534 --regid 65534 --clear-groups quartermaster backup - >/srv/piped; then return 1; fi
  test ! -s /srv/piped

  follow backup 'removed > removed.new'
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
}

back_up_keys() {
  follow backup keys.new
  test "$(stat -c %a keys.tar.gz)" = 600
  mv offline /srv/safe
}

restore() {
  follow backup 'tar -xzf'
  eventually quartermaster status
  quartermaster host web1.example.net | grep 'is bound to the host key'
  follow backup uninvite
  eventually has_counted_servers
  follow backup --expiry-unknown
  eventually is_good
  quartermaster host web1.example.net | grep 'is bound to the host key'
}

# The next two steps run on the empty machine, which has the backup in /opt/brought.
prepare_replacement() {
  hostname choria.example.net
  echo '127.0.0.1 localhost' >/etc/hosts
  add_unit choria-broker /etc/choria/broker.conf

  cd /opt/brought
  rmdir /srv/site
  follow backup 'tar -xzPf'
  cd "$(tar -tzPf keys.tar.gz | head -n 1)"
  for name in offline state.tar.gz removed.txt; do test ! -e "$name"; done
  cp /opt/brought/{state.tar.gz,removed.txt} .

  follow backup 'systemctl enable choria-broker'
  eventually broker_listens
  follow backup 'check --connect'
  test "$(systemctl is-active quartermaster)" = inactive
}

finish_replacement() {
  follow backup 'systemctl enable quartermaster'
  systemctl is-enabled quartermaster
  systemctl is-enabled choria-broker
  grep -P '^web1.example.net\tserving' '/srv/printed/systemctl enable quartermaster'

  ln -s "$CHORIA" /usr/bin/choria
  eventually answers_operator
  quartermaster reprovision web1.example.net --wait --reason test
}

mkdir -p /srv/site /srv/printed
cd /srv/site
"$1"
