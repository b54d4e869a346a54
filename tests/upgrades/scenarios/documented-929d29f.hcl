scenario "web" {
  required_providers {
    dns = { source = "exec:../providers/python/dns.py" }   # a relative path begins at this file
  }

  variable "zone" {
    type    = string          # string number bool list set map object tuple any optional; `any` without one
    default = "example.test"  # without one it has to be given
  }
  variable "token" {
    type      = string
    sensitive = true          # neither shown nor recorded
  }

  provider "dns" {            # what `configure` hands it; only variables are known here
    file = "/tmp/records.json"
  }

  action "record_create" "www" {
    zone = var.zone
    name = "www"
  }

  action "record_create" "alias" {
    depends_on = [action.record_create.www]   # only needed where nothing refers to it
    zone       = var.zone
    name       = "alias-of-${action.record_create.www.fqdn}"

    lifecycle {
      timeout = "30s"                         # instead of the provider's own limit
      retry { attempts = 3 }                  # while the provider says that nothing was done and later may work; see below
      teardown "record_delete" {              # instead of the undo that the provider answers; without a name, the same action
        fqdn = self.fqdn
      }
    }
  }

  output "address" {
    value = "https://${action.record_create.www.fqdn}/"
  }
}
