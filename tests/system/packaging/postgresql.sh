# shellcheck shell=sh
# The steps of `postgresql_is_guarded` in recipes.rs. They follow recipes.sh and services.sh, and use their functions.

version=$(find /usr/lib/postgresql -mindepth 1 -maxdepth 1 -printf '%f\n' | sort -n | tail -n 1)
cluster=postgresql@$version-test

# plan MODULE PATH UNIT TEXT: a module whose only file restarts a unit
plan() {
    mkdir -p "site/modules/$1/templates"
    printf '{"files": [{"path": "%s", "template": "t", "owner-at-runtime": "owned", "on-change": {"restart": "%s"}}],
        "rollout": {"min_healthy_time": "1s"}}' "$2" "$3" > "site/modules/$1/module.json"
    echo "$4" > "site/modules/$1/templates/t"
}

database() { plan db "/etc/postgresql/$version/test/conf.d/mesh.conf" postgresql.service "max_connections = $1"; }
connections() { runuser -u postgres -- psql --cluster "$version/test" -Atc 'show max_connections'; }

# The machine shares the network, so the cluster only has a Unix socket.
start_postgresql() {
    rm -rf /etc/postgresql/*
    pg_createcluster "$version" test --locale C -o listen_addresses= -o fsync=off -- --no-sync
    systemctl daemon-reload
    systemctl start postgresql
    database 21
    assigned db
    apply
    test "$(connections)" = 21
}

# postgresql.service only runs /bin/true, so its restart succeeds whatever becomes of the cluster.
dead_cluster_is_rolled_back() {
    database many
    fails "$cluster.service has stopped" apply site --wait
    grep 'rolled-back; 1 restored' said
    test "$(connections)" = 21
}

stopped_cluster_stays_stopped() {
    systemctl stop "$cluster"
    database 22
    quartermaster-mesh apply site --wait > said 2>&1
    grep 'web1 is unchecked: postgresql.service is not running' said
    test "$(state_of "$cluster")" = inactive
}

crashed_cluster_fails() {
    systemctl start "$cluster"
    systemctl kill --signal=KILL "$cluster"
    eventually systemctl is-failed "$cluster"
    fails "web1 db: failed: .*$cluster.service has stopped" apply site --wait
    quartermaster-mesh unassign web1 db --keep-files --wait
    rm -r site/modules/db
}

engine_restarts_itself_once() {
    mkdir /etc/systemd/system/quartermaster-engine.service.d
    printf '[Service]\nExecStartPre=/bin/sh -c "echo >> /var/lib/engine-starts"\n' \
        > /etc/systemd/system/quartermaster-engine.service.d/count.conf
    systemctl daemon-reload

    plan options /etc/default/quartermaster-node quartermaster-engine.service 'ENGINE_OPTIONS=--commands /opt'
    assigned options
    apply
    test "$(wc -l < /var/lib/engine-starts)" = 1
    pgrep --full 'quartermaster-mesh engine .* --commands /opt'
}
