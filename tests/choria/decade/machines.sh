# shellcheck shell=bash
# Machines in namespaces, on a bridge without a route out. Each has its own /etc, /var/lib, /var/log and /run.
# All share /srv, which has the programs, the logs and the site's folder.

# prepare_world REPOSITORY QUARTERMASTER CHORIA LOGS
prepare_world() {
  # The arguments may be below /srv, so it is covered last.
  local root=$4/root
  mkdir "$root"
  mount -t tmpfs -o mode=755 none "$root"
  mkdir "$root"/{machines,logs,site}
  cp -r "$1/docs" "$1/tests/choria/decade/bin" "$root"
  cp "$2" "$root/bin/quartermaster"
  cp "$3" "$root/bin/choria"
  mount --bind "$4" "$root/logs"
  mount --rbind "$root" /srv

  echo '127.0.0.1 localhost' >/srv/hosts
  ip link add name lan up type bridge
}

add_machine() {
  local name=$1 home=/srv/machines/$1 address
  address=192.0.2.$(wc -l </srv/hosts)
  echo "$address $name.example.net $name" >>/srv/hosts
  mkdir -p "$home"/{etc,work}

  unshare --net --mount --uts sleep infinity &
  echo $! >"$home/pid"
  eventually grep -q sleep "/proc/$!/comm"
  ip link add name "to-$name" up master lan type veth peer name eth0 netns $!

  on "$name" sh -e <<END
hostname $name.example.net
ip link set lo up
ip link set eth0 up
ip address add $address/24 dev eth0
mount -t overlay -o lowerdir=/etc,upperdir=$home/etc,workdir=$home/work none /etc
for folder in /var/lib /var/log /run; do mount -t tmpfs -o mode=755 none \$folder; done
rm -rf /etc/resolv.conf /etc/choria /etc/quartermaster /etc/ssh
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
ln -sf /srv/hosts /etc/hosts
mkdir /etc/choria /etc/ssh
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
id quartermaster >/dev/null 2>&1 || useradd --system --user-group quartermaster
END
}

# A machine from the site's present image.
add_server() {
  add_machine "$1"
  on "$1" cp /srv/site/image/provisioning.jwt /etc/choria/
  power "$1" start
}

# power SERVER start|stop
power() {
  local unit
  for unit in quartermaster-rescue quartermaster-evidence choria-server; do
    on "$1" systemctl "$2" "$unit"
  done
}

# A file in /etc/choria of a machine.
choria_file() {
  echo "/srv/machines/$1/etc/choria/$2"
}
