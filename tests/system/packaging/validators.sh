# shellcheck shell=sh
# The steps of `built_in_validators_need_no_option` in recipes.rs. They use the functions of recipes.sh and services.sh.
: "${http:?}"

# entry PATH TEMPLATE VALIDATOR [MEMBERS]
entry() { printf '{"path": "%s", "template": "%s", "owner-at-runtime": "owned", "validate": [%s]%s}' "$1" "$2" "$3" "${4:-}"; }
# link PATH TARGET VALIDATOR [MEMBERS]
link() { printf '{"path": "%s", "target": "%s", "owner-at-runtime": "link", "validate": [%s]%s}' "$1" "$2" "$3" "${4:-}"; }

# refused MODULE FILES TEXT
refused() {
    assign "$1" "$2" '' --now
    eventually reports "$1" "$3"
}
accepted() { assign "$1" "$2" '' --now --wait; }

sudoers_are_tested_together() {
    echo 'Cmnd_Alias WEB = /bin/true' > /etc/sudoers.d/aliases
    team=$(entry /etc/sudoers.d/team sudo '"check-sudo"')

    echo 'Cmnd_Alias WEB = /bin/false' > templates/sudo
    refused sudo "$team" 'WEB.*already defined'
    echo 'nobody ALL=(ALL) WEB' > templates/sudo
    refused sudo "$(entry /etc/sudoers.d/team sudo '"check-sudo"' ', "owner": "nobody"')" 'sudo would ignore /etc/sudoers.d/team'
    refused sudo "$(entry /etc/sudoers.d/team sudo '"check-sudo", "-f"')" 'takes no arguments'
    refused sudo "$(entry /var/lib/team sudo '"check-sudo"')" 'only sees files in /etc'
    refused sudo "$(entry /etc/sudoers.d/team sudo '"/usr/lib/quartermaster/with-changes", "true"')" 'not allowed to run commands'
    test ! -e /etc/sudoers.d/team

    accepted sudo "$team"
    cmp templates/sudo /etc/sudoers.d/team
    accepted sudo ''
    test ! -e /etc/sudoers.d/team
}

units_are_tested_with_their_parts() {
    units=/etc/systemd/system
    printf '[Unit]\nDocumentation=man:none(8)\n[Service]\nExecStart=/etc/forge/run\n' > templates/unit
    printf '#!/bin/sh\n' > templates/run
    parts="$(entry $units/forge.service unit '"check-systemd"'), $(entry $units/forge@.service unit '"check-systemd"'),
        $(entry /etc/systemd/user/forge.service unit '"check-systemd"'), $(link $units/masked.service /dev/null '"check-systemd"'),
        $(entry $units/forge.service.d/more.conf more '"check-systemd"'),
        {\"path\": \"/etc/forge/run\", \"template\": \"run\", \"owner-at-runtime\": \"owned\", \"mode\": \"0755\"}"

    # systemd-analyze itself succeeds for an unknown key.
    printf '[Service]\nRestrat=always\n' > templates/more
    refused unit "$parts" 'forge.service.d/more.conf:2: Unknown key.*Restrat'
    printf '[Service]\nExecStartPre=/bin/missing\n' > templates/more
    refused unit "$parts" '/bin/missing is not executable'
    printf '[Service]\nRestart=always\n' > templates/more
    wanted=$units/multi-user.target.wants/forge.service
    refused unit "$parts, $(link $wanted ../froge.service '"check-systemd"')" 'froge.service, which does not exist'
    refused unit "$parts, $(entry /etc/forge/options more '"check-systemd"')" 'neither a unit nor'
    test ! -e $units/forge.service

    accepted unit "$parts, $(link $wanted ../forge.service '"check-systemd"')"
    test "$(systemctl is-enabled forge)" = enabled
    test "$(systemctl show forge --value --property=Restart)" = always
    accepted unit ''
    test ! -L $wanted
}

site_is_tested_with_its_link() {
    rm -f /etc/nginx/sites-enabled/* /etc/nginx/conf.d/*
    echo "server { listen 127.0.0.1:$http default_server; return 200 packaged; }" > /etc/nginx/sites-available/default
    ln -s /etc/nginx/sites-available/default /etc/nginx/sites-enabled/default
    systemctl start nginx

    # Only the link has a validator.
    echo "server { listen 127.0.0.1:$http default_server; return 200 shop; }" > templates/shop
    site="{\"path\": \"/etc/nginx/sites-available/shop\", \"template\": \"shop\", \"owner-at-runtime\": \"owned\"},
        $(link /etc/nginx/sites-enabled/shop ../sites-available/shop '"check-nginx"' ', "on-change": {"reload": "nginx.service"}')"
    refused shop "$site" 'duplicate default server.*/etc/nginx/sites-enabled/shop:1'
    test ! -L /etc/nginx/sites-enabled/shop

    accepted shop "$site, {\"path\": \"/etc/nginx/sites-enabled/default\", \"owner-at-runtime\": \"absent\"}"
    eventually serves '' shop
    test "$(readlink /etc/nginx/sites-enabled/shop)" = ../sites-available/shop

    quartermaster-mesh unassign web1 shop --restore --wait
    eventually serves '' packaged
    test "$(readlink /etc/nginx/sites-enabled/default)" = /etc/nginx/sites-available/default
    eventually test ! -L /etc/nginx/sites-enabled/shop
}

own_command_wins() {
    printf '#!/bin/sh\necho "our own check got %s" >&2\nexit 1\n' "\$1" > /etc/quartermaster/commands/check-sudo
    chmod 755 /etc/quartermaster/commands/check-sudo
    echo 'ENGINE_OPTIONS=--commands /etc/quartermaster/commands' > /etc/default/quartermaster-node
    systemctl restart quartermaster-engine
    refused sudo "$(entry /etc/sudoers.d/team sudo '"check-sudo", "-f"')" 'our own check got -f'

    # Without /etc among its roots, a module must not get a program run as root.
    echo 'ROOTS=--root /etc/sudoers.d' > /etc/default/quartermaster-node
    systemctl restart quartermaster-engine
    refused sudo "$(entry /etc/sudoers.d/team sudo '"check-sudo"')" 'need an engine with --root /etc'
    test ! -e /etc/sudoers.d/team
}
