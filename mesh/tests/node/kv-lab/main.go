// Command kv-lab runs HashiCorp Vault's server with its key-value engine and AppRole login, unsealed and in memory, on free
// loopback ports. It is only for tests: it stores nothing and prints its keys.
//
//	kv-lab [CERTIFICATE KEY]    with files in PEM also over TLS
//
// The first line on stdout is {"address":…,"tls":…,"token":…,"unseal":…}: its addresses, root token and unseal key. Everything
// else is done with its normal API. It ends when its stdin is closed, so that it doesn't outlive the test.
package main

import (
	"context"
	"crypto/tls"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"

	"github.com/hashicorp/go-hclog"
	vaulthttp "github.com/hashicorp/vault/http"
	"github.com/hashicorp/vault/sdk/physical/inmem"
	"github.com/hashicorp/vault/vault"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "kv-lab:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	plain, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	core, opened, err := start()
	if err != nil {
		return err
	}
	ready := map[string]string{
		"address": "http://" + plain.Addr().String(),
		"token":   opened.RootToken,
		"unseal":  hex.EncodeToString(opened.SecretShares[0]),
	}
	listeners := []net.Listener{plain}
	if len(args) > 0 {
		secure, err := secured(args)
		if err != nil {
			return err
		}
		_, port, err := net.SplitHostPort(secure.Addr().String())
		if err != nil {
			return err
		}
		ready["tls"] = "https://localhost:" + port
		listeners = append(listeners, secure)
	}
	ended := make(chan error, 1)
	handler := vaulthttp.Handler.Handler(&vault.HandlerProperties{Core: core})
	for _, listener := range listeners {
		go func() { ended <- http.Serve(listener, handler) }()
	}
	go func() {
		_, err := io.Copy(io.Discard, os.Stdin)
		ended <- err
	}()
	if err := json.NewEncoder(os.Stdout).Encode(ready); err != nil {
		return err
	}
	return <-ended
}

// secured listens on another loopback port for TLS with this certificate.
func secured(args []string) (net.Listener, error) {
	if len(args) != 2 {
		return nil, errors.New("usage: kv-lab [CERTIFICATE KEY]")
	}
	pair, err := tls.LoadX509KeyPair(args[0], args[1])
	if err != nil {
		return nil, err
	}
	return tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{pair}})
}

// start creates an empty server and unseals it.
func start() (*vault.Core, *vault.InitResult, error) {
	logger := hclog.New(&hclog.LoggerOptions{Output: os.Stderr, Level: hclog.Warn})
	memory, err := inmem.NewInmem(nil, logger)
	if err != nil {
		return nil, nil, err
	}
	core, err := vault.NewCore(&vault.CoreConfig{
		Physical:           memory,
		Logger:             logger,
		DisableMlock:       true,
		LogicalBackends:    engines,
		CredentialBackends: logins,
		BuiltinRegistry:    parts{},
	})
	if err != nil {
		return nil, nil, err
	}
	opened, err := core.Initialize(context.Background(), &vault.InitParams{
		BarrierConfig: &vault.SealConfig{SecretShares: 1, SecretThreshold: 1},
	})
	if err != nil {
		return nil, nil, err
	}
	if _, err := core.Unseal(opened.SecretShares[0]); err != nil {
		return nil, nil, err
	}
	return core, opened, nil
}
