# shellcheck shell=sh
# The steps of `sshd_and_the_engine_recover` in recipes.rs. They use the functions of recipes.sh and services.sh.
: "${ssh:?}"

# Debian's unit is unchanged, and the module has no validator.
rollback_brings_sshd_back() {
    id sshd || useradd --system sshd
    ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/test_key
    printf 'ListenAddress 127.0.0.1:%s\nHostKey /etc/ssh/test_key\n' "$ssh" | tee sshd.good > /etc/ssh/sshd_config
    systemctl start ssh
    test "$(systemctl show ssh --value --property=StartLimitBurst)" = 5

    mkdir -p site/modules/sshd/templates
    cp sshd.good site/modules/sshd/templates/t
    echo '{"files": [{"path": "/etc/ssh/sshd_config", "template": "t", "owner-at-runtime": "owned",
        "on-change": {"restart": "ssh.service"}}], "rollout": {"min_healthy_time": "2s"}}' > site/modules/sshd/module.json
    assigned sshd
    apply

    echo 'PermitRootLogn no' >> site/modules/sshd/templates/t
    fails 'rolled-back; 1 restored' apply site --wait
    cmp sshd.good /etc/ssh/sshd_config
    ssh-keyscan -T 20 -p "$ssh" 127.0.0.1 | grep ssh-ed25519

    # Without a rollout, the unit certainly reaches its start limit before the file is repaired.
    quartermaster-mesh apply site --now --retry
    eventually grep PermitRootLogn /etc/ssh/sshd_config
    eventually systemctl is-failed ssh
    journalctl --unit=ssh | grep 'Start request repeated too quickly'
    cp sshd.good site/modules/sshd/templates/t
    quartermaster-mesh apply site --now --wait
    ssh-keyscan -T 20 -p "$ssh" 127.0.0.1 | grep ssh-ed25519
}

command_restarts_the_engine_twice() {
    printf '#!/bin/sh\necho >> /var/lib/runs\n/usr/bin/systemctl restart quartermaster-engine\n' > /etc/quartermaster/commands/again
    chmod 755 /etc/quartermaster/commands/again
    echo text > templates/again
    assign again '{"path": "/etc/again", "template": "again", "owner-at-runtime": "owned",
        "on-change": {"command": ["/etc/quartermaster/commands/again"]}}' '' --now

    eventually reports again '"applied"'
    test "$(wc -l < /var/lib/runs)" = 2
    systemctl is-active quartermaster-engine
}
