# The configuration of the provisioner. `quartermaster check --print-default` prints all keys with their defaults and meaning. You can
# replace this file with that of a Choria Provisioner, or with one that `quartermaster init --service` writes.
#
# It contains secrets: owner root, group quartermaster, mode 0640.

# Your helper: program and arguments. Required.
#helper: /etc/quartermaster/helper

# The provisioning token that servers carry in their provisioning.jwt.
#token: ""
# Or, to keep it out of this file:
#token_file: provisioning.token

# The password of the broker's user `provisioner`.
#broker_provisioning_password: ""
#broker_provisioning_password_file: broker.password

# The web UI and the metrics, only for this machine.
listen: 127.0.0.1:8322

# The web UI requires a token. Its login page shows how to create one.
#web: {read_token_file: /etc/quartermaster/read.token}

logfile: /var/log/quartermaster/quartermaster.log
loglevel: info
