package main

import (
	"io"
	"os"
	"path/filepath"

	"github.com/choria-io/go-choria/config"
	"github.com/choria-io/go-choria/providers/agent/mcorpc"
	"github.com/choria-io/go-choria/server/agents"
	"github.com/nats-io/nats-server/v2/server"
	"github.com/open-policy-agent/opa/v1/ast"
	"github.com/sirupsen/logrus"
)

// question asks how a server or broker reads a text. Probes are callers or subjects.
type question struct {
	Kind   string
	Text   string
	Probes []string
}

// readInserted returns the items of a list, the strings of a Rego policy, or the probes that are allowed.
func readInserted(asked question) (any, error) {
	switch asked.Kind {
	case "rego":
		return regoStrings(asked.Text)
	case "subject":
		return asked.allowed(func(subject string) bool { return server.SubjectsCollide(asked.Text, subject) }), nil
	}

	dir, err := os.MkdirTemp("", "inserted")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)

	file := filepath.Join(dir, "server.conf")
	if asked.Kind == "policy" {
		return asked.allowedCallers(file)
	}

	if err := os.WriteFile(file, []byte("identity=web1.example.net\n"+asked.Kind+"="+asked.Text+"\n"), 0o600); err != nil {
		return nil, err
	}
	cfg, err := config.NewSystemConfig(file, true)
	if err != nil {
		return nil, err
	}
	return map[string][]string{"collectives": cfg.Collectives, "libdir": cfg.LibDir}[asked.Kind], nil
}

func (asked question) allowed(allows func(string) bool) []string {
	found := []string{}
	for _, probe := range asked.Probes {
		if allows(probe) {
			found = append(found, probe)
		}
	}
	return found
}

func (asked question) allowedCallers(configFile string) ([]string, error) {
	policies := filepath.Join(filepath.Dir(configFile), "policies")
	if err := os.Mkdir(policies, 0o700); err != nil {
		return nil, err
	}
	if err := os.WriteFile(filepath.Join(policies, "a.policy"), []byte(asked.Text), 0o600); err != nil {
		return nil, err
	}

	cfg := &config.Config{ConfigFile: configFile, RPCAuthorization: true, RPCAuthorizationProvider: "action_policy"}
	log := logrus.New()
	log.SetOutput(io.Discard)
	return asked.allowed(func(caller string) bool {
		request := &mcorpc.Request{Agent: "a", Action: "ping", CallerID: caller}
		return mcorpc.AuthorizeRequest(nil, request, cfg, struct{ agents.ServerInfoSource }{}, logrus.NewEntry(log))
	}), nil
}

func regoStrings(text string) ([]string, error) {
	module, err := ast.ParseModule("a.rego", text)
	if err != nil {
		return nil, err
	}

	found := []string{}
	for _, rule := range module.Rules {
		value, _ := rule.Head.Value.Value.(ast.String)
		found = append(found, string(value))
	}
	return found, nil
}
