#!/bin/sh
# Prepares a machine, or a machine image, for enrollment by Quartermaster. Run it as root, after installing Choria.
# It installs the files beside it: provisioning.jwt, the host key attestation and the rescue. It is idempotent.
set -eu
umask 022

usage='Usage: install.sh [--image | --root DIRECTORY]

Without options, it prepares this machine and restarts Choria, so that the machine enrolls.
  --image           This machine becomes an image: enable the units, but start nothing
  --root DIRECTORY  The same for an image whose files are in this directory'

# Tells Quartermaster to wait for the attestation, which replaces this line when Choria has generated its key.
announcement='{"quartermaster_evidence":{"kind":"ssh","statement":"announced -","signature":""}}'

say() { echo "install.sh: $*" >&2; }

fail() {
  say "$*"
  exit 1
}

root='' is_image=false
case $#:${1:-} in
  0:) ;;
  1:--image) is_image=true ;;
  2:--root)
    [ -d "$2" ] || fail "$2 is not a directory. Pass the directory in which the image is mounted."
    root=$(cd -- "$2" >/dev/null && pwd) is_image=true
    ;;
  1:--help | 1:-h)
    echo "$usage"
    exit 0
    ;;
  *)
    echo "$usage" >&2
    exit 2
    ;;
esac

here=$(dirname -- "$0")
choria=$root/etc/choria
evidence=$choria/evidence.json

# In a chroot or a container build, nothing can be started.
[ -d /run/systemd/system ] || is_image=true

enable_units() { systemctl --quiet ${root:+"--root=$root"} enable "$@"; }

# Copies the file $1 to the directory $2 with the mode $3. A running program never sees half of it.
put() {
  mkdir -p "$root$2"
  install -m "$3" "$here/$1" "$root$2/.$1.new"
  mv -f "$root$2/.$1.new" "$root$2/$1"
}

# Prints the path of a program on the machine or in the image.
find_program() {
  [ -n "$root" ] || { command -v "$1"; return; }
  for directory in /usr/local/bin /usr/bin /bin; do
    if [ -x "$root$directory/$1" ]; then
      echo "$root$directory/$1"
      return
    fi
  done
  return 1
}

has_host_key() {
  for type in ed25519 rsa ecdsa; do
    [ ! -f "$root/etc/ssh/ssh_host_${type}_key" ] || return 0
  done
  return 1
}

# ssh-keygen has no option that tells its version.
can_sign() {
  if [ -n "$root" ]; then
    # An image may be for another architecture, so look for the signature format instead of running the program.
    grep -q 'BEGIN SSH SIGNATURE' "$1"
  else
    case $("$1" -Y sign 2>&1 </dev/null) in *'option -- Y'* | *"option -- 'Y'"*) return 1 ;; esac
  fi
}

# Prints why the attestation would not work, or nothing.
attestation_obstacle() {
  if ! keygen=$(find_program ssh-keygen) || ! can_sign "$keygen"; then
    echo 'it needs OpenSSH 8.1 or later'
  elif ! find_program openssl >/dev/null; then
    echo 'it needs the program openssl'
  elif ! $is_image && ! has_host_key; then
    echo 'this machine has no SSH host key; create one with ssh-keygen -A'
  fi
}

[ -w "$root/etc" ] || fail "Cannot write to $root/etc. Run this script as root."
command -v systemctl >/dev/null || fail "This script needs the program systemctl, which is not in the PATH."
for file in quartermaster-evidence quartermaster-evidence.path quartermaster-evidence.service \
  quartermaster-rescue quartermaster-rescue.timer quartermaster-rescue.service; do
  [ -f "$here/$file" ] || fail "$here/$file is missing. Copy the whole directory image/, and run the script there."
done

# An image may get provisioning.jwt at its first boot.
if [ ! -f "$here/provisioning.jwt" ] && [ ! -f "$choria/provisioning.jwt" ]; then
  $is_image || fail "There is no provisioning.jwt. Copy it to $here or to $choria, and run this script again."
  say "There is no provisioning.jwt in $here, so deliver it to /etc/choria when a machine boots."
fi

# Choria's rpm doesn't enable the server.
enable_units choria-server.service || fail "Cannot enable choria-server.service. Install Choria, and run this script again."
mkdir -p "$choria"

put quartermaster-rescue /usr/local/sbin 0755
put quartermaster-rescue.service /etc/systemd/system 0644
put quartermaster-rescue.timer /etc/systemd/system 0644
set -- quartermaster-rescue.timer

obstacle=$(attestation_obstacle)
if [ -z "$obstacle" ]; then
  put quartermaster-evidence /usr/local/sbin 0755
  put quartermaster-evidence.service /etc/systemd/system 0644
  put quartermaster-evidence.path /etc/systemd/system 0644
  set -- "$@" quartermaster-evidence.path

  # A machine keeps its attestation, but an image must not pass one on.
  if $is_image || [ ! -e "$evidence" ]; then echo "$announcement" >"$evidence"; fi
elif [ -e "$evidence" ] && grep -qxF "$announcement" "$evidence"; then
  rm "$evidence"
fi

enable_units "$@"
if ! $is_image; then
  systemctl daemon-reload
  systemctl restart "$@"
fi

# This comes last, because a Choria server that starts with this file enrolls at once.
[ ! -f "$here/provisioning.jwt" ] || put provisioning.jwt /etc/choria 0600

if [ -n "$obstacle" ]; then
  say "Host key attestation was not installed, because $obstacle. Servers enroll without a verified host key," \
    "unless admission requires one. After you have corrected this, run the script again."
fi

if $is_image; then
  ! has_host_key || say "Delete $root/etc/ssh/ssh_host_* before you use the image. Each machine needs its own keys."
  echo "Installed. Choria starts at the next boot."
else
  # Choria's deb has started the server without provisioning.jwt.
  systemctl restart choria-server.service
  echo "Installed, and restarted Choria."
fi
