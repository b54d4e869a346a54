//! The comments in the files that `texts` generates.
//!
//! A site directory keeps the wording that it was created with. The text of rules.yaml is hashed into the revision,
//! and for any other changed file `site apply` would tell the operator to deliver it or to restart something.

/// Each text consists of whole comment lines, without the last line break.
pub(super) struct Comments {
    pub control: &'static str,
    pub client_project: &'static str,
    pub client_script: &'static str,
    pub rules: &'static str,
    pub facts: &'static str,
    pub status_file: &'static str,
    pub default_policy: &'static str,
    pub rule_order: &'static str,
    pub vault_setup: &'static str,
    pub vault_tidy: &'static str,
}

/// For directories that were created with 0.6.0 or later.
pub(super) const CURRENT: Comments = Comments {
    control: "# Use this file with commands that query or control running instances, such as\n\
              # `quartermaster status --config control.yaml`.",
    client_project: "# When Choria runs in this directory, it reads this file after client.conf. The relative paths keep\n\
                     # the credentials working if the directory is moved.",
    client_script: "# Runs `choria` with the credentials in this directory. Don't add this directory to the PATH.",
    rules: "# These rules produce the configuration of each server, see docs/rules.md. Quartermaster reloads this file\n\
            # when it changes, and a running server gets the change when it is next reprovisioned or renewed.\n\
            # Test a change with `quartermaster helper test --identity NAME`.\n\
            # Quartermaster adds the server's identity, the brokers, the security settings and the policy for renewal.",
    facts: "# The files with the server's facts, for filters such as `choria ping -F role=web`.",
    status_file: "# quartermaster-rescue reads this file to detect that the server is locked out, see docs/rescue.md.",
    default_policy: "# Applies to every agent that has no policy of its own. The fields are separated by tabs.",
    rule_order: "# The first matching rule applies. A server that matches no rule is deferred and stays in provisioning mode.",
    vault_setup: "# Imports the intermediate CA for server certificates into Vault, and creates Quartermaster's Vault token.\n\
                  # Log in to Vault first. For OpenBao, set VAULT=bao.",
    vault_tidy: "# Vault stores every certificate that it signs, including test certificates, so let it delete expired ones.",
};

/// These texts must never change.
pub(super) const BEFORE_0_6: Comments = Comments {
    control: "# For `quartermaster status --config control.yaml` and the other commands that ask running instances.",
    client_project: "# In this folder, Choria reads this after client.conf, so the login works wherever the folder is.",
    client_script: "# Runs `choria` in this folder, with its login. Don't put the folder into the PATH.",
    rules: "# What each server becomes, see docs/rules.md. A change applies at once; \
            `quartermaster helper test --identity NAME` tries it.\n\
            # Quartermaster fills in the name, the brokers, the security settings and the policy for renewal.",
    facts: "# The facts for filters such as `choria ping -F role=web`.",
    status_file: "# Tells quartermaster-rescue whether the server has connected, see docs/rescue.md.",
    default_policy: "# For every agent without a policy of its own. Tabs separate the fields.",
    rule_order: "# The first match wins. Other servers are deferred.",
    vault_setup: "# Gives Vault the CA for servers, and writes the provisioner's token. Log in to Vault first. \
                  For OpenBao, set VAULT=bao.",
    vault_tidy: "# Vault keeps every certificate, also those of trials, unless it is told to delete the expired ones.",
};
