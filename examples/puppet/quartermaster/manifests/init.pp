# @summary Prepares a machine on which Choria is installed for enrollment by Quartermaster. See docs/puppet.md.
#
# Provisioning writes server.conf, the keys, the credentials and the policies in /etc/choria, so this class manages
# none of them. Nor does it keep Choria running, because Quartermaster shuts down the servers that the rules refuse.
#
# @param provisioning_jwt
#   The content of image/provisioning.jwt in the site directory.
# @param invitation
#   The output of `quartermaster invite`, if new servers need an invitation (join token).
# @param attestation
#   Whether to install host key attestation, which needs OpenSSH 8.1 or later and the program openssl.
# @param source
#   The directory with the files image/quartermaster-* of the site directory.
class quartermaster (
  Sensitive[String[1]]           $provisioning_jwt,
  Optional[Sensitive[String[1]]] $invitation  = undef,
  Boolean                        $attestation = true,
  String[1]                      $source      = 'puppet:///modules/quartermaster',
) {
  File { owner => 'root', group => 'root', mode => '0644' }
  Exec { path => ['/usr/bin', '/bin'] }

  # Each script, with the unit that starts its service.
  $rescue = { 'quartermaster-rescue' => 'quartermaster-rescue.timer' }
  $scripts = $attestation ? {
    true    => $rescue + { 'quartermaster-evidence' => 'quartermaster-evidence.path' },
    default => $rescue,
  }

  $scripts.each |$script, $trigger| {
    file { "/usr/local/sbin/${script}":
      source => "${source}/${script}",
      mode   => '0755',
      before => Service[$trigger],
    }

    ["${script}.service", $trigger].each |$unit| {
      file { "/etc/systemd/system/${unit}":
        source => "${source}/${unit}",
        notify => Service[$trigger],
      }
    }

    service { $trigger:
      ensure   => running,
      enable   => true,
      provider => 'systemd',
      before   => File['/etc/choria/provisioning.jwt'],
    }
  }

  if $attestation {
    # Makes Quartermaster wait for the attestation, which then replaces this content.
    file { '/etc/choria/evidence.json':
      content => "{\"quartermaster_evidence\":{\"kind\":\"ssh\",\"statement\":\"announced -\",\"signature\":\"\"}}\n",
      replace => false,
      mode    => undef,
      before  => File['/etc/choria/provisioning.jwt'],
    }
  }

  if $invitation {
    file { '/etc/choria/invitation.json':
      content => $invitation,
      mode    => '0600',
      before  => File['/etc/choria/provisioning.jwt'],
    }
  }

  # These are commands and not a service resource, which a module that installs Choria may declare too.
  exec { 'quartermaster-enable-choria':
    command => 'systemctl enable choria-server.service',
    unless  => 'systemctl is-enabled choria-server.service',
  }

  # This file comes last, because a Choria server that starts with it enrolls at once.
  -> file { '/etc/choria/provisioning.jwt':
    content => $provisioning_jwt,
    mode    => '0600',
  }

  # A server in service needs no restart: it reads the file when it is next reprovisioned.
  ~> exec { 'quartermaster-restart-choria':
    command     => 'systemctl restart choria-server.service',
    unless      => 'grep -Eiqs "^\s*plugin.choria.server.provision\s*=\s*(false|no|n|f|0)\s*$" /etc/choria/server.conf',
    refreshonly => true,
  }
}
