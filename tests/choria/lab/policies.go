package main

import (
	"io"
	"os"
	"path/filepath"

	"github.com/choria-io/go-choria/config"
	"github.com/choria-io/go-choria/providers/agent/mcorpc"
	"github.com/choria-io/go-choria/server/agents"
	"github.com/sirupsen/logrus"
)

// callCase is a server's files, and the login that calls it back.
type callCase struct {
	Settings string
	Files    map[string]string
	Caller   string
	Token    string
}

// allowsCall asks Choria's own authorisation.
func allowsCall(asked callCase) (any, error) {
	dir, err := os.MkdirTemp("", "policies")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)

	if err := os.Mkdir(filepath.Join(dir, "policies"), 0o700); err != nil {
		return nil, err
	}
	asked.Files["server.conf"] = "identity=web1.example.net\n" + asked.Settings
	for name, text := range asked.Files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			return nil, err
		}
	}

	cfg, err := config.NewSystemConfig(filepath.Join(dir, "server.conf"), true)
	if err != nil {
		return nil, err
	}
	cfg.FactSourceFile = filepath.Join(dir, "facts.json")
	cfg.ClassesFile = filepath.Join(dir, "classes.txt")

	log := logrus.New()
	log.SetOutput(io.Discard)
	request := &mcorpc.Request{Agent: "choria_provision", Action: "reprovision", CallerID: asked.Caller, CallerPublicData: asked.Token}
	return mcorpc.AuthorizeRequest(nil, request, cfg, struct{ agents.ServerInfoSource }{}, logrus.NewEntry(log)), nil
}
