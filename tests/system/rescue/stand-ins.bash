# Read by bash before the script. It stands in for systemd and the clock, and kills the script before its step
# number KILL_AT.

steps=0
step() {
  steps=$((steps + 1))
  [[ $steps != "$KILL_AT" ]] || kill -KILL $$
}

cp() { step && [[ ! -e $MACHINE/disk-full ]] && command cp "$@"; }
mv() { step && command mv "$@"; }
rm() { step && command rm "$@"; }
sync() { :; }

systemctl() {
  case $1 in
  show) echo "$(<"$MACHINE/unit")" ;;
  stop)
    step
    [[ ! -e $MACHINE/arriving ]] || command mv "$MACHINE/arriving" "$QM_RESCUE_CONFIG"
    echo ActiveState=inactive >"$MACHINE/unit"
    ;;
  start)
    step
    [[ -e $QM_RESCUE_CONFIG || ! -e $MACHINE/needs-config ]] || return 1
    echo ActiveState=active >"$MACHINE/unit"
    echo start >>"$MACHINE/starts"
    ;;
  esac
}

# No other user may write here.
runuser() { false; }

timedatectl() { echo "$SYNCHRONIZED"; }

date() { if [[ $* == +%s ]]; then echo "$NOW"; else command date "$@"; fi; }

# Notes each call of a program with the lines that lead to it, and lets those at the place FAIL_AT fail silently.
if [[ -v FAIL_AT ]]; then
  is_broken() {
    local place="$1 ${BASH_LINENO[*]:1}"
    echo "$place" >>"$MACHINE/calls"
    [[ $place == "$FAIL_AT" ]]
  }

  for program in $PROGRAMS sync systemctl; do
    body=$(declare -f "$program") || body="() { command $program \"\$@\"; }"
    label=$program
    [[ $program != systemctl ]] || label+="-\$1"
    eval "$program() { ! is_broken $label || return 3; ${body#*)}; }"
  done
fi
