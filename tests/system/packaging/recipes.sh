# shellcheck shell=sh
# The steps of recipes.rs. They run on a machine with systemd and the package.
: "${nats:?}" "${packages:?}" "${broker:?}" "${ssh:?}" "${http:?}"
set -ex
mkdir -p /tmp/templates
cd /tmp

eventually() {
    for _ in $(seq 300); do
        if "$@"; then return; fi
        sleep 0.2
    done
    quartermaster-mesh report >&2
    return 1
}

# assign MODULE FILES [MEMBERS [OPTION…]]
assign() {
    printf '{"files": [%s]%s}' "$2" "${3:-}" > module.json
    name=$1
    shift $(($# < 3 ? $# : 3))
    quartermaster-mesh assign web1 "$name" --module module.json --templates templates "$@"
}

reports() { quartermaster-mesh report web1 "$1" --json | grep "$2" >&2; }
serves() { test "$(curl --silent --noproxy '*' "http://127.0.0.1:$http/$1")" = "$2"; }

# The packages are only unpacked, because their scripts would start servers on all addresses.
set_up() {
    for package in "$packages"/*.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C /
    done
    systemctl daemon-reload

    quartermaster-mesh init --broker "127.0.0.1:$broker"
    systemd-run "$nats" -c /etc/quartermaster/mesh/nats.conf
    systemctl start quartermaster-mesh
    quartermaster-mesh invite web1 | quartermaster-mesh join
}

try_sudo() {
    echo 'nobody ALL=(ALL' > templates/sudo
    assign sudo "$(cat sudo.json)"
    eventually reports sudo '/etc/sudoers.d/team:1:.*syntax error'
    test ! -e /etc/sudoers.d/team

    echo 'nobody ALL=(ALL) /bin/true' > templates/sudo
    assign sudo "$(cat sudo.json)"
    eventually cmp templates/sudo /etc/sudoers.d/team
}

try_systemd() {
    printf '[Service]\nExecStart=/bin/missing\n' > templates/unit
    assign unit "$(cat unit.json)"
    eventually reports unit '/bin/missing is not executable'
    test ! -e /etc/systemd/system/forge.service

    sed -i s/missing/true/ templates/unit
    assign unit "$(cat unit.json)"
    eventually cmp templates/unit /etc/systemd/system/forge.service
}

try_sshd() {
    id sshd || useradd --system sshd
    ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/test_key
    printf 'ListenAddress 127.0.0.1:%s\nHostKey /etc/ssh/test_key\n' "$ssh" | tee sshd.old > /etc/ssh/sshd_config

    { cat sshd.old; echo 'PermitRootLogn no'; } > templates/sshd
    assign sshd "$(cat sshd.json)" '' --now
    eventually reports sshd 'Bad configuration option: PermitRootLogn'
    cmp sshd.old /etc/ssh/sshd_config

    systemctl start ssh
    sed -i s/Logn/Login/ templates/sshd
    assign sshd "$(cat sshd.json)" ', "rollout": {"min_healthy_time": "1s", "check": ["sshd-works"]}' --now --wait
    cmp templates/sshd /etc/ssh/sshd_config
    systemctl is-active ssh

    # sshd runs, but no longer where it is expected.
    sed -i s/127.0.0.1/127.0.0.2/ templates/sshd
    assign sshd "$(cat sshd.json)" ', "rollout": {"min_healthy_time": "1s", "check": ["sshd-works"]}'
    quartermaster-mesh rollout status sshd --watch | grep 'the health check failed'
}

# A file of locations, which nginx.conf includes.
locations='{"path": "/etc/nginx/own/locations", "template": "locations", "owner-at-runtime": "owned", "validate": ["own-nginx"]}'

try_nginx() {
    rm -f /etc/nginx/sites-enabled/* /etc/nginx/conf.d/*
    echo "server { listen 127.0.0.1:$http; return 200 packaged; }" > /etc/nginx/conf.d/test.conf
    cp /etc/nginx/nginx.conf nginx.old
    systemctl start nginx

    sed "s|include /etc/nginx/conf.d/.*|server { listen 127.0.0.1:$http; include /etc/nginx/own/locations; }|" \
        nginx.old > templates/nginx
    echo 'location / { retrun 200 ours; }' > templates/locations
    assign nginx "$locations, $(cat nginx.json)" '' --now
    eventually reports nginx 'unknown directive.*retrun.*/etc/nginx/own/locations:1'
    cmp nginx.old /etc/nginx/nginx.conf
    test ! -e /etc/nginx/own

    sed -i s/retrun/return/ templates/locations
    assign nginx "$locations, $(cat nginx.json)" '' --now
    eventually serves '' ours

    quartermaster-mesh unassign web1 nginx --restore
    # A worker from before the last reload may still answer, so a response says nothing about the files.
    eventually cmp nginx.old /etc/nginx/nginx.conf
    eventually test ! -e /etc/nginx/own
    eventually serves '' packaged
}

# A revision takes over nginx.conf and starts a unit of its own.
try_rollback() {
    policy=', "rollout": {"min_healthy_time": "3s", "check": ["nginx-works"]}'
    assign web "$locations" "$policy" --now
    eventually reports web '"applied"'

    printf '[Service]\nExecStart=/bin/sleep 1000\n' > templates/unit
    unit='{"path": "/etc/systemd/system/added.service", "template": "unit", "owner-at-runtime": "owned",
           "on-change": {"restart": "added.service", "start": true}}'
    assign web "$locations, $unit, $(cat nginx.json)" "$policy"
    quartermaster-mesh rollout status web --watch >&2
    eventually serves '' ours
    systemctl is-active added

    # nginx reads this file for each request, so it needs no reload.
    touch /etc/nginx/htpasswd
    /etc/quartermaster/commands/nginx-works

    quartermaster-mesh rollout undo web
    eventually serves '' packaged
    eventually sh -c '! systemctl is-active added'
    cmp nginx.old /etc/nginx/nginx.conf
    eventually quartermaster-mesh status --fail-on any
}
