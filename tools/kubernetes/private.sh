# shellcheck shell=bash
# Keeps what a script writes in memory, away from the machine's files. The script must have its own mount namespace.

# Replaces /run, which also hides the sockets of the machine's services, and changes to /run/private.
enter_private_folder() {
    umask 022
    mount -t tmpfs -o mode=755 none /run
    mkdir -p /run/private/tmp
    cd /run/private || exit
    export HOME=$PWD TMPDIR=$PWD/tmp
    unset "${!XDG_@}"
}

# keep_writes_private FOLDER…
keep_writes_private() {
    local folder layer
    for folder; do
        layer=/run/private/layers$folder
        mkdir -p "$layer/upper" "$layer/work"
        mount -t overlay -o "lowerdir=$folder,upperdir=$layer/upper,workdir=$layer/work" none "$folder"
    done
}
