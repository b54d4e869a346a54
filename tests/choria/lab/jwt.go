package main

import (
	"crypto/ed25519"
	"encoding/hex"
	"flag"
	"os"

	"github.com/choria-io/tokens"
)

// jwtKeys stands in for `choria jwt keys`.
func jwtKeys(seedFile, publicFile string) error {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		return err
	}
	return firstError(
		os.WriteFile(seedFile, []byte(hex.EncodeToString(private.Seed())), 0o600),
		os.WriteFile(publicFile, []byte(hex.EncodeToString(public)), 0o644),
	)
}

// jwtClient stands in for `choria jwt client`, with the options that the manual uses.
func jwtClient(file, caller, issuerFile string, options []string) error {
	var may tokens.ClientPermissions
	flags := flag.NewFlagSet("jwt client", flag.ContinueOnError)
	publicKey := flags.String("public-key", "", "")
	validity := flags.Duration("validity", 0, "")
	flags.BoolVar(&may.FleetManagement, "fleet-management", false, "")
	flags.BoolVar(&may.EventsViewer, "event-viewer", false, "")
	flags.BoolVar(&may.StreamsUser, "stream-user", false, "")
	flags.BoolVar(&may.Governor, "governor", false, "")
	flags.BoolVar(&may.ExtendedServiceLifetime, "service", false, "")
	if err := flags.Parse(options); err != nil {
		return err
	}

	public, err := hex.DecodeString(*publicKey)
	if err != nil {
		return err
	}
	claims, err := tokens.NewClientIDClaims(caller, nil, "choria", nil, "", "", *validity, &may, public)
	if err != nil {
		return err
	}
	token, err := tokens.SignTokenWithKeyFile(claims, issuerFile)
	if err != nil {
		return err
	}
	return os.WriteFile(file, []byte(token), 0o600)
}
