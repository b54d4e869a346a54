# The files, dependencies and scripts of the .deb and the .rpm; the tarball and the container image have the same files.
# tools/make-packages prepares target/package and builds them. Reference: https://nfpm.goreleaser.com/docs/configuration/
name: quartermaster
version: ${VERSION}
arch: ${ARCH}
section: admin
priority: optional
maintainer: The Quartermaster authors <quartermaster@localhost>
license: Apache-2.0
description: |
  Provisions new servers of a Choria network
  Quartermaster discovers each server at first boot, issues its credentials,
  sends its configuration, and renews the credentials before they expire. It
  is a drop-in replacement for Choria Provisioner.
# preload.py and preload.rb wrap helpers in these languages, so only deployments with such a helper need them.
suggests: [logrotate, python3, ruby]
overrides:
  deb:
    depends: [systemd | systemd-standalone-sysusers, systemd | systemd-standalone-tmpfiles]
  rpm:
    depends: [systemd]

scripts:
  postinstall: packaging/postinstall
  preremove: packaging/preremove
  postremove: packaging/postremove

# This key must be the last: tools/make-packages appends the documents and manual pages of the .rpm, which nfpm only marks one by one.
contents:
  - {src: target/package/bin/*, dst: /usr/bin/}
  - {src: target/package/packaging/docker/healthcheck, dst: /usr/lib/quartermaster/healthcheck, file_info: {mode: 0755}}
  - {src: target/package/packaging/with-changes, dst: /usr/lib/quartermaster/with-changes, file_info: {mode: 0755}}
  - {src: target/package/packaging/validators/*, dst: /usr/lib/quartermaster/validators/, file_info: {mode: 0755}}
  - {src: target/package/packaging/preload.py, dst: /usr/lib/quartermaster/preload.py, file_info: {mode: 0755}}
  - {src: target/package/packaging/preload.rb, dst: /usr/lib/quartermaster/preload.rb, file_info: {mode: 0755}}
  - {src: target/package/man/*, dst: /usr/share/man/man1/, packager: deb}
  - {src: target/package/bash/*, dst: /usr/share/bash-completion/completions/}
  - {src: target/package/fish/*, dst: /usr/share/fish/vendor_completions.d/}
  - {src: target/package/zsh/*, dst: /usr/share/zsh/vendor-completions/, packager: deb}
  - {src: target/package/zsh/*, dst: /usr/share/zsh/site-functions/, packager: rpm}
  - {src: target/package/doc, dst: /usr/share/doc/quartermaster, type: tree, packager: deb}
  - {src: target/package/changelog.gz, dst: /usr/share/doc/quartermaster/changelog.gz, packager: deb}
  - {src: target/package/packaging/copyright, dst: /usr/share/doc/quartermaster/copyright, packager: deb}
  # The tarball is made from the .deb, and must have the text on systems without /usr/share/common-licenses.
  - {src: target/package/LICENSE, dst: /usr/share/doc/quartermaster/LICENSE, packager: deb}
  - {src: target/package/LICENSE, dst: /usr/share/doc/quartermaster/copyright, type: license}
  - {src: target/package/packaging/systemd/*.service, dst: /usr/lib/systemd/system/}
  - {src: target/package/packaging/systemd/*.path, dst: /usr/lib/systemd/system/}
  - {src: target/package/packaging/systemd/quartermaster.sysusers, dst: /usr/lib/sysusers.d/quartermaster.conf}
  - {src: target/package/packaging/systemd/quartermaster.tmpfiles, dst: /usr/lib/tmpfiles.d/quartermaster.conf}
  # Upgrades keep what a site has changed in these.
  - {src: target/package/packaging/provisioner.yaml, dst: /etc/quartermaster/provisioner.yaml, type: config|noreplace, file_info: {mode: 0640}}
  - {src: target/package/packaging/choria.cfg, dst: /etc/quartermaster/choria.cfg, type: config|noreplace, file_info: {mode: 0640}}
  - {src: target/package/packaging/default, dst: /etc/default/quartermaster, type: config|noreplace}
  - {src: target/package/packaging/default-node, dst: /etc/default/quartermaster-node, type: config|noreplace}
  - {src: target/package/packaging/default-vault, dst: /etc/default/quartermaster-vault, type: config|noreplace}
  - {src: target/package/packaging/logrotate, dst: /etc/logrotate.d/quartermaster, type: config|noreplace}
