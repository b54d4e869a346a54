package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"github.com/choria-io/go-choria/build"
	"github.com/choria-io/go-choria/choria"
	"github.com/choria-io/go-choria/config"
	"github.com/choria-io/go-choria/plugin"
	agents "github.com/choria-io/go-choria/providers/agent/mcorpc/golang"
	"github.com/choria-io/go-choria/providers/agent/mcorpc/golang/provision"
	"github.com/choria-io/go-choria/providers/provtarget"
	"github.com/choria-io/go-choria/server"
	"github.com/choria-io/tokens"
	"github.com/sirupsen/logrus"
)

// runServer runs a server from DIR/server.cfg like Choria's command line does. The directory's name is used as host name. Each
// server needs its own process: the provisioning agent keeps its keys and lock in package variables, and its restart action
// replaces the process.
func runServer(ctx context.Context, dir string, disableTLS bool) error {
	return runServerAs(ctx, filepath.Join(dir, "server.cfg"), filepath.Base(dir), disableTLS)
}

// runServerAs leaves it to Choria to find the host name if that is empty.
func runServerAs(ctx context.Context, configFile, hostname string, disableTLS bool) error {
	dir := filepath.Dir(configFile)
	build.ProvisionModeDefault = "true"
	build.ProvisionJWTFile = filepath.Join(dir, "provisioning.jwt")
	build.ProvisionFacts = filepath.Join(dir, "facts.json")
	if version := os.Getenv("LAB_VERSION"); version != "" {
		build.Version = version // set by the release that an upgrade installs
	}
	if err := registerAgents(); err != nil {
		return err
	}

	cfg, err := serverConfig(ctx, configFile)
	if err != nil {
		return err
	}
	if !cfg.HasOption("identity") && hostname != "" {
		cfg.Identity = hostname
	}
	cfg.OverrideCertname = cfg.Identity
	cfg.ApplyBuildSettings(&build.Info{})
	cfg.DisableTLS = disableTLS
	cfg.CustomLogger = logrus.New()

	fw, err := choria.NewWithConfig(cfg)
	if err != nil {
		return err
	}
	fw.ConfigureProvisioning(ctx)
	// The directory stands for /etc/choria, also in the facts files that provisioning.jwt names.
	cfg.FactSourceFile = strings.ReplaceAll(cfg.FactSourceFile, "/etc/choria/", dir+"/")
	if hostname != "" { // several servers share this machine
		cfg.Choria.StatusFilePath = strings.Replace(cfg.Choria.StatusFilePath, "/var/log/", dir+"/", 1)
	}
	srv, err := server.NewInstance(fw)
	if err != nil {
		return err
	}
	wg := &sync.WaitGroup{}
	wg.Add(1)
	if err := srv.Run(ctx, wg); err != nil {
		return err
	}
	<-ctx.Done()
	wg.Wait()
	return nil
}

func registerAgents() error {
	if err := plugin.Register("golangmco", agents.ChoriaPlugin()); err != nil {
		return err
	}
	return plugin.Register("choria_provision", provision.ChoriaPlugin())
}

func serverConfig(ctx context.Context, file string) (*config.Config, error) {
	if _, err := os.Stat(file); err == nil {
		cfg, err := config.NewSystemConfig(file, true)
		if err != nil {
			return nil, err
		}
		provtarget.Configure(ctx, cfg, logrus.WithField("component", "provtarget"))
		if !wantsProvisioning(cfg) {
			return cfg, nil
		}
		os.Remove(cfg.Choria.ChoriaSecuritySeedFile)
		os.Remove(cfg.Choria.ChoriaSecurityTokenFile)
	}
	cfg, err := config.NewDefaultSystemConfig(true)
	if err != nil {
		return nil, err
	}
	cfg.ConfigFile = file
	cfg.Choria.SecurityProvider = "file"
	cfg.DisableSecurityProviderVerify = true
	cfg.LogFile = ""
	cfg.LogLevel = "info"
	return cfg, nil
}

// wantsProvisioning reports whether a server starts in provisioning mode. It also does if its token doesn't match the seed on
// disk, regardless of the configuration.
func wantsProvisioning(cfg *config.Config) bool {
	if cfg.Choria.SecurityProvider == "choria" {
		token, err := tokens.ParseServerTokenFileUnverified(cfg.Choria.ChoriaSecurityTokenFile)
		if err != nil || token.IsExpired() {
			return true
		}
		if matches, err := token.IsMatchingSeedFile(cfg.Choria.ChoriaSecuritySeedFile); err != nil || !matches {
			return true
		}
	}
	if cfg.HasOption("plugin.choria.server.provision") && !cfg.Choria.Provision {
		return false
	}
	return build.ProvisionDefault()
}
