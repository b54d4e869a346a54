# shellcheck shell=sh
# The steps of `services_are_guarded` in recipes.rs. They follow recipes.sh, and use its functions.
: "${broker:?}" "${http:?}"

# fails TEXT WORD…: the command exits with 1, and says the text.
fails() {
    text=$1 status=0
    shift
    quartermaster-mesh "$@" > said 2>&1 || status=$?
    cat said >&2
    test "$status" = 1
    grep -q -- "$text" said
}

# file_of NAME ACTION: an entry of `files`
file_of() {
    printf '{"path": "/etc/nginx/%s", "template": "%s", "owner-at-runtime": "owned",
        "validate": ["check-nginx"], "on-change": {"%s": "nginx.service"}}' "$1" "${1##*/}" "$2"
}

# module NAME FILES [TEMPLATE TEXT]…
module() {
    folder=site/modules/$1
    rm -rf "$folder"
    mkdir -p "$folder/templates"
    printf '{"files": [%s], "rollout": {"min_healthy_time": "1s", "check": ["nginx-works"]}}' "$2" > "$folder/module.json"
    shift 2
    while [ $# -gt 0 ]; do
        echo "$2" > "$folder/templates/$1"
        shift 2
    done
}

# main WORD [DIRECTIVE]: a server that includes a second file
main() {
    module main "$(file_of conf.d/main.conf reload), $(file_of word reload)" \
        main.conf "server { listen 127.0.0.1:$http; ${2:-} include word; } # $1" word "return 200 $1;"
}

# part NAME TEXT: a module that restarts nginx
part() { module "$1" "$(file_of "conf.d/$1.conf" restart)" "$1.conf" "$2"; }

assigned() { echo "assignments: {web1: [$1]}" > site/mesh.yaml; }
apply() { quartermaster-mesh apply site --wait >&2; }
state_of() { systemctl show --value --property=ActiveState "$1"; }

start_nginx() {
    rm -f /etc/nginx/sites-enabled/* /etc/nginx/conf.d/*
    systemctl start nginx
    main one
    assigned main
    apply
    serves '' one
}

# The broker's port is taken. `nginx -t` and the reload succeed all the same, and the old workers go on.
failed_reload_is_noticed() {
    main two "listen 127.0.0.1:$broker;"
    fails 'nginx has not loaded' apply site --wait
    grep 'rolled-back; 1 restored' said

    main one
    module new "$(file_of conf.d/new.conf reload)" new.conf "server { listen 127.0.0.1:$broker; }"
    assigned 'main, new'
    fails 'rolled-back; 1 restored' apply site --wait
    test ! -e /etc/nginx/conf.d/new.conf
    rm -r site/modules/new
    assigned main
}

dead_unit_is_started() {
    systemctl kill --signal=KILL nginx
    systemctl restart quartermaster-engine
    fails 'web1 main: failed' apply site --wait --timeout 20s
    main three
    apply
    serves '' three
}

# Like Java, the second unit ends with an error when it is stopped.
stopped_units_stay_stopped() {
    printf '[Service]\nExecStart=/bin/sh -c "trap \\"exit 143\\" TERM; sleep 1000 & wait"\n' > /etc/systemd/system/java.service
    systemctl start java
    systemctl stop nginx
    main four
    fails 'web1 is unchecked: nginx.service is not running' apply site --wait --fail-on-unchecked
    test "$(state_of nginx)" = inactive
    systemctl start nginx

    systemctl stop java
    module java '{"path": "/etc/java.conf", "template": "t", "owner-at-runtime": "owned", "on-change": {"restart": "java.service"}}' t text
    assigned 'main, java'
    fails 'web1 is unchecked: java.service' apply site --wait --fail-on-unchecked
    test "$(state_of java)" = failed
}

crash_loop_fails() {
    printf 'Restart=always\n' >> /etc/systemd/system/java.service
    systemctl daemon-reload
    systemctl start java
    systemctl kill --signal=KILL java
    eventually sh -c 'systemctl show java | grep -x NRestarts=1 && systemctl is-active java'
    fails 'java.service has stopped, and was restarted' apply site --wait --timeout 20s
    quartermaster-mesh unassign web1 java --keep-files --wait
    rm -r site/modules/java
}

modules_take_turns() {
    part a '# one'
    part b '# one'
    assigned 'main, a, b'
    apply
    part a '# two'
    part b '# two'
    apply

    # Each is valid without the other.
    part a 'upstream same { server 127.0.0.1:1; }'
    part b 'upstream same { server 127.0.0.1:1; }'
    quartermaster-mesh apply site --now
    eventually sh -c 'quartermaster-mesh report web1 | grep "duplicate upstream"'
    eventually grep -r upstream /etc/nginx/conf.d/a.conf /etc/nginx/conf.d/b.conf
    nginx -t
    assigned main
    quartermaster-mesh apply site --prune --now --wait >&2
}

change_is_whole_or_absent() {
    # A mount point can't be replaced.
    mount --bind /etc/nginx/word /etc/nginx/word
    main five
    fails rolled-back apply site --wait
    umount /etc/nginx/word
    grep four /etc/nginx/conf.d/main.conf

    module main "$(file_of conf.d/main.conf reload)" main.conf "$(cat /etc/nginx/conf.d/main.conf)"
    fails '/etc/nginx/word.*No such file' apply site --wait
    nginx -t
    serves '' four
    eventually quartermaster-mesh status --fail-on failed,unchecked,behind
}
