// A helper in Go. It sets the permissions in the server's token, defers machines that are still being built, and upgrades old
// versions. A compiled helper starts in about a millisecond, which matters when thousands of servers start at once.
// It supports networks with tokens, which need --issuer, and networks with certificates, which the section `certificates` signs.
//
//	helper: /opt/helpers/issuer --brokers nats://broker.example.net:4222 --issuer PUBLIC_KEY --domain example.net --version 0.30.2
//	helper_dry_run: true    # it has no side effects
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"regexp"
	"strings"
)

// The input. Leave out keys that you don't need.
type server struct {
	Identity  string `json:"identity"`
	Inventory string `json:"inventory"` // JSON inside a string
	Ed25519   *struct {
		PublicKey string `json:"public_key"`
		Directory string `json:"directory"`
	} `json:"ed25519_pubkey"` // nil unless features.ed25519 is on
	CSR *struct {
		Directory string `json:"ssldir"`
	} `json:"csr"` // nil unless features.pki is on
}

type inventory struct {
	Version    string `json:"version"`
	Upgradable bool   `json:"upgradable"`
	Facts      struct {
		Role  string `json:"role"`
		Build string `json:"build"`
	} `json:"facts"`
}

// The reply.
type reply struct {
	Defer         bool              `json:"defer,omitempty"`
	Msg           string            `json:"msg,omitempty"`
	ServerClaims  *claims           `json:"server_claims,omitempty"`
	Configuration map[string]string `json:"configuration,omitempty"`
	Policies      map[string]string `json:"action_policies,omitempty"`
	Upgrade       string            `json:"upgrade,omitempty"`
}

type claims struct {
	OU          string          `json:"ou"`
	Collectives []string        `json:"collectives"`
	Permissions map[string]bool `json:"permissions,omitempty"`
}

type site struct{ brokers, issuer, version, domain, renewer string }

func main() {
	var site site
	flag.StringVar(&site.brokers, "brokers", "", "where servers connect to")
	flag.StringVar(&site.issuer, "issuer", "", "the issuer's public key, in hexadecimal")
	flag.StringVar(&site.version, "version", "", "version of Choria all servers should run")
	flag.StringVar(&site.domain, "domain", "example.net", "domain of the servers; no other name gets a token")
	flag.StringVar(&site.renewer, "renewer", "", "caller ID of the provisioner, if it is not the one from init")
	flag.Parse()

	answer, err := site.decide()
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(answer)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err) // logged by the provisioner, with the server's name
		os.Exit(1)
	}
}

func (s site) decide() (*reply, error) {
	if s.brokers == "" {
		return nil, fmt.Errorf("--brokers is required")
	}
	var node server
	if err := json.NewDecoder(os.Stdin).Decode(&node); err != nil {
		return nil, fmt.Errorf("input: %w", err)
	}
	var facts inventory
	if err := json.Unmarshal([]byte(node.Inventory), &facts); err != nil {
		return nil, fmt.Errorf("inventory: %w", err)
	}
	tokens := node.Ed25519 != nil && s.issuer != ""
	if !tokens && node.CSR == nil {
		if node.Ed25519 != nil {
			return nil, fmt.Errorf("this network uses tokens, so --issuer is required")
		}
		return nil, fmt.Errorf("no ed25519 key or CSR in the input: is features.ed25519 or features.pki on?")
	}
	// Servers choose their names themselves.
	if !regexp.MustCompile(`^[a-z0-9-]+\.` + regexp.QuoteMeta(s.domain) + `$`).MatchString(node.Identity) {
		return nil, fmt.Errorf("%q is not a host name in %s", node.Identity, s.domain)
	}
	if facts.Facts.Build == "running" {
		return &reply{Defer: true, Msg: "the machine is still being built"}, nil
	}

	// The collective and the caller IDs depend on the kind of network.
	collective, admin, renewer := "mcollective", "choria=admin.mcollective", "choria=quartermaster.mcollective"
	if tokens {
		collective, admin, renewer = "choria", "choria=admin", "choria=quartermaster"
	}
	if s.renewer != "" {
		renewer = s.renewer
	}

	// Servers choose their own facts, so only accept known roles, and base no permission on them.
	collectives := []string{collective}
	if role := facts.Facts.Role; role == "web" || role == "db" {
		collectives = append(collectives, role)
	}
	answer := &reply{
		Configuration: map[string]string{
			"identity":                       node.Identity,
			"collectives":                    strings.Join(collectives, ","),
			"plugin.choria.middleware_hosts": s.brokers,
			"plugin.choria.server.provision": "false",
		},
		// Without it, the server can never be renewed.
		// They replace all policies of the server, so add what your operators may do.
		Policies: map[string]string{
			"choria_provision.policy": "policy default deny\nallow\t" + renewer + "\treprovision\t*\t*\n",
			"rpcutil.policy":          "policy default deny\nallow\t" + admin + "\tping\t*\t*\n",
		},
	}
	settings := answer.Configuration
	if tokens {
		answer.ServerClaims = &claims{OU: "choria", Collectives: collectives, Permissions: map[string]bool{"submission": true}}
		settings["plugin.security.provider"] = "choria"
		settings["plugin.security.choria.token_file"] = node.Ed25519.Directory + "/server.jwt"
		settings["plugin.security.choria.seed_file"] = node.Ed25519.Directory + "/server.seed"
		settings["plugin.security.issuer.names"] = "choria"
		settings["plugin.security.issuer.choria.public"] = s.issuer
	} else {
		settings["plugin.security.provider"] = "file"
		settings["plugin.security.file.certificate"] = node.CSR.Directory + "/certificate.pem"
		settings["plugin.security.file.key"] = node.CSR.Directory + "/private.pem"
		settings["plugin.security.file.ca"] = node.CSR.Directory + "/ca.pem"
	}
	if facts.Upgradable && s.version != "" && facts.Version != s.version {
		answer.Upgrade = s.version
	}
	return answer, nil
}
