package main

import (
	"crypto/ed25519"
	"encoding/hex"
	"encoding/json"
	"os"
	"path/filepath"
)

// A folder contains all files of one network: those of its broker, servers, provisioner and tap.
type folder struct{ path string }

// description is network.json, which describes a prepared network to the other commands.
type description struct {
	Kind        string `json:"kind"`
	Port        int    `json:"port"`
	MonitorPort int    `json:"monitor_port"` // for the provisioner's own /metrics
}

func openFolder(dir string) (folder, error) {
	abs, err := filepath.Abs(dir)
	return folder{abs}, err
}

func (f folder) in(parts ...string) string {
	return filepath.Join(append([]string{f.path}, parts...)...)
}

func (f folder) write(name, data string, mode os.FileMode) error {
	file := f.in(name)
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return err
	}
	return os.WriteFile(file, []byte(data), mode)
}

// keyPair creates an Ed25519 key and writes it in Choria's format: NAME.seed and NAME.public, hexadecimal without a newline.
func (f folder) keyPair(name string) (ed25519.PublicKey, ed25519.PrivateKey, error) {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, nil, err
	}
	if err := f.write(name+".seed", hex.EncodeToString(private.Seed()), 0o600); err != nil {
		return nil, nil, err
	}
	return public, private, f.write(name+".public", hex.EncodeToString(public), 0o644)
}

func (f folder) server(name, token, facts string) error {
	if err := f.write(filepath.Join("servers", name, "provisioning.jwt"), token, 0o644); err != nil {
		return err
	}
	return f.write(filepath.Join("servers", name, "facts.json"), facts, 0o644)
}

func (f folder) describe(d description) error {
	text, err := json.Marshal(d)
	if err != nil {
		return err
	}
	return f.write("network.json", string(text), 0o644)
}

func (f folder) description() (d description, err error) {
	text, err := os.ReadFile(f.in("network.json"))
	if err != nil {
		return d, err
	}
	return d, json.Unmarshal(text, &d)
}
