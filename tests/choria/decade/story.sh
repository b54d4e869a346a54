#!/bin/bash
# story.sh tokens|certificates QUARTERMASTER CHORIA LOGS
# shellcheck source-path=SCRIPTDIR
set -euo pipefail
if (($$ != 1)); then
  exec env -i PATH="/srv/bin:$PATH" USER=root HOME=/srv SSL_CERT_FILE=/dev/null \
    unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$@"
fi

here=$(dirname "$0")
source "$here/machines.sh"
source "$here/operator.sh"

network=$1
servers=(web1 web2 web3 web4 web5)
export COLLECTIVE=choria
[[ $network == tokens ]] || COLLECTIVE=mcollective

tutorial() {
  local init name
  for name in choria b c; do add_machine "$name"; done

  init=$(block tutorial 'quartermaster init')
  [[ $network == tokens ]] || init+=' --certificates'
  operate "$init"
  # Shorter waits. They are also edits that every later change has to keep.
  printf '%s\n' 'staging: {confirm_within: 40s}' 'retry: {first: 5s, cap: 10s}' >>/srv/site/provisioner/provisioner.yaml

  operate "$(block tutorial 'quartermaster run')"$'\njobs -p >/srv/started' &>/srv/logs/tutorial.log
  for name in "${servers[@]}"; do add_server "$name"; done
  serving "${servers[@]}"

  # The tutorial's table, with rows for the further servers.
  operate "$(block tutorial hosts.csv | sed "/,paris$/a $(printf 'web%s.example.net,paris\\n' 3 4 5)")" >/dev/null
  manual tutorial reprovision
}

service() {
  local pid
  while read -r pid; do
    kill "$pid"
    eventually test ! -e "/proc/$pid/exe"
  done < <(tac /srv/started)

  manual site 'mv -T broker/streams'
}

three_brokers() {
  manual site 'add broker'
  eventually instances_work 1
  operate 'quartermaster site install; systemctl restart quartermaster'
  eventually instances_work 1
  eventually obey client "${servers[@]}"

  manual site '"three brokers"'
  grep 'middleware_hosts.*c.example.net' "$(choria_file web5 server.conf)"
}

three_instances() {
  manual site 'add instance'
  eventually instances_work 1
  manual site 'for machine'
  eventually instances_work 3
}

second_admin() {
  follow "$(operate 'quartermaster site add admin oncall')"
  eventually obey clients/oncall "${servers[@]}"
  operate 'cd clients/oncall; quartermaster reprovision web1.example.net --wait --reason "first day"'
}

is_rotating() {
  operate 'quartermaster rotate status --json || true' | jq -e .rotation >/dev/null
}

next_phase() {
  local report
  report=$(operate 'quartermaster rotate continue --wait=4m') || fail "the phase does not end: $report"
  follow "$report"
}

only_behind() {
  operate 'quartermaster rotate status --json || true' | jq -e ".behind | ., map(.name) == [\"$1.example.net\"]"
}

# The phase must wait for this server, which is off.
phase_waits_for() {
  operate 'quartermaster rotate continue --wait=20s' && fail "the phase has ended without $1"
  eventually only_behind "$1"
  operate 'quartermaster rotate continue' && fail "the phase has ended without $1"
  true
}

finish_rotation() {
  while is_rotating; do next_phase; done
}

rotate_signer() {
  local old
  old=$(credential web3)
  power web3 stop
  follow "$(manual rotation 'rotate signer')"
  phase_waits_for web3

  power web3 start
  finish_rotation
  [[ $(credential web3) != "$old" ]] || fail 'web3 has its old credential'
}

rotate_ca() {
  cp -a /srv/site/client /srv/old-client
  eventually obey /srv/old-client "${servers[@]}"
  power web4 stop
  follow "$(manual rotation 'rotate ca')"

  if [[ $network == certificates ]]; then
    next_phase
    phase_waits_for web4
    power web4 start
    finish_rotation
  else
    # Servers with tokens don't use the CA.
    finish_rotation
    power web4 start
  fi

  eventually obey clients/oncall "${servers[@]}"
  operate 'timeout 10 /srv/old-client/choria ping 2>&1 || true' | grep 'unknown authority'
}

deliver_jwt() {
  operate "$(block rotation 'scp image/provisioning.jwt' | sed "s/web1/$1/")"
}

rotate_token() {
  local name
  power web5 stop
  follow "$(manual rotation 'rotate token')"
  for name in web{1..4}; do deliver_jwt "$name"; done
  phase_waits_for web5

  power web5 start
  deliver_jwt web5
  finish_rotation
}

backup() {
  manual backup 'backup state.tar.gz'
  eventually instances_work 3
  manual backup 'removed > removed.new'
}

# The stolen machine keeps running, and is offered every way to new credentials.
thief_gets_nothing() {
  operate 'quartermaster reprovision --expiry-unknown --wait --reason check'
  operate 'quartermaster reprovision web2.example.net --force --reason check' && fail 'the stolen machine is called'
  operate 'quartermaster reprovision --all --wait --reason check'
  [[ $(credential web2) == "$stolen" ]] || fail 'the stolen machine was renewed'
}

theft() {
  stolen=$(credential web2)
  manual admission '--revoke --reason stolen'
  thief_gets_nothing

  power web2 stop
  servers=(web1 web3 web4 web5)
}

install_rules() {
  operate 'quartermaster site install'
  operate "$(block site 'for machine' | grep -v systemctl)"
}

was_rescued() {
  grep -s 'Rescuing this server' /srv/logs/web*-quartermaster-rescue.log
}

wrong_port() {
  local rules=/srv/site/provisioner/rules.yaml
  was_rescued && fail 'a server was reset although nothing was wrong with it'

  sed -i '/^  configuration:$/a\    plugin.choria.middleware_hosts: choria.example.net:4223' "$rules"
  install_rules
  operate 'quartermaster reprovision --outdated --force --reason "another port"'
  eventually was_rescued

  sed -i /:4223/d "$rules"
  install_rules
}

# All instances and all brokers lose their data. The backup is older than the theft.
restore() {
  local name
  for name in choria b c; do on "$name" bash -e -c "$(block backup 'tar -xzf' | sed -n '2,4s/ &&$//p')"; done
  for name in choria b c; do on "$name" sh -ec 'systemctl stop choria-broker; rm -r /var/lib/choria/*'; done
  for name in choria b c; do on "$name" systemctl start choria-broker; done
  power web2 start
  eventually obey client web{1..5}

  manual backup 'tar -xzf'
  eventually instances_work 1
  manual backup 'uninvite --all --reason restored'
  manual backup 'resume --reason restored'
  for name in b c; do on "$name" systemctl start quartermaster; done
  eventually instances_work 3

  thief_gets_nothing
  power web2 stop
}

# The thief resets the machine, so that it asks for its name again.
thief_returns() {
  on web2 rm /etc/choria/server.conf
  power web2 start
  eventually operate 'quartermaster hosts --state pending | grep web2'
  on web2 test ! -e /etc/choria/server.conf
}

umask 022
prepare_world "$here/../../.." "${@:2}"
for chapter in tutorial service three_brokers three_instances second_admin rotate_signer rotate_ca rotate_token \
  backup theft wrong_port restore; do
  echo "=== $chapter"
  "$chapter"
  serving "${servers[@]}"
done

thief_returns
eventually obey clients/oncall "${servers[@]}"
echo "all ${#servers[@]} legitimate servers serve after $SECONDS s"
