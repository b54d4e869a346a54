# shellcheck shell=bash
# What the operator types, and how the test judges the result.

fail() {
  echo "FAILED after $SECONDS s: $*" >&2
  exit 1
}

# Waits for a condition. It must change nothing.
eventually() {
  local end=$((SECONDS + 240))
  until "$@" &>/srv/logs/condition.log; do
    ((SECONDS < end)) || fail "$* never held: $(</srv/logs/condition.log)"
    sleep 1
  done
}

# block PAGE WORDS: the first `sh` block of a page of the manual that has these words.
block() {
  awk -v words="$2" '
    $0 == "```sh" { text = ""; inside = 1; next }
    $0 == "```" && inside && index(text, words) { printf "%s", text; found = 1; exit }
    $0 == "```" { inside = 0 }
    inside { text = text $0 "\n" }
    END { if (!found) print "echo the manual has no such block; exit 99" }
  ' "/srv/docs/$1.md"
}

# Runs commands in the site's folder, on the first machine.
operate() {
  echo "[$SECONDS s] $1" >&2
  on choria env --chdir=/srv/site bash -e -c "$1" </dev/null
}

manual() {
  operate "$(block "$@")"
}

# Runs the commands that a report lists, and waits after each restart, as it says.
follow() {
  local command
  echo "$1"
  while read -r command; do
    operate "${command% &&}"
    [[ $command != *restart* ]] || eventually instances_work 3
  done < <(sed -n '/^Next, in this order/,/^$/s/^       //p' <<<"$1")
}

instances_work() {
  operate 'quartermaster status --json' |
    jq -e --argjson count "$1" '[.answers[] | select(.ready.ready and .outlook.has_census)] | length == $count'
}

# Asks with Choria's own client. Exactly the servers in the further arguments must obey it.
obey() {
  diff <(printf '%s.example.net\n' "${@:2}") <(operate "timeout 60 $1/choria req rpcutil ping --senders" | grep '^[a-z0-9]*\.example\.net$' | sort)
}

# The servers serve, and Quartermaster says so.
serving() {
  eventually obey client "$@"
  eventually operate "quartermaster status --json | jq -e '.verdict | ., (.is_good and (.headline | test(\"^(Healthy: )?$# \")))'"
}

credential() {
  if [[ $COLLECTIVE == choria ]]; then
    cat "$(choria_file "$1" server.jwt)"
  else
    cat "$(choria_file "$1" ssl/certificate.pem)"
  fi
}
