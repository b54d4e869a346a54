package main

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"os"
	"time"

	"github.com/choria-io/tokens"
	"github.com/golang-jwt/jwt/v5"
)

// expire signs a token or the authority's certificate again, with another expiry date.
func expire(f folder, file, life string) error {
	left, err := time.ParseDuration(life)
	if err != nil {
		return err
	}
	if file == "ca.pem" {
		ca, err := tls.LoadX509KeyPair(f.in(file), f.in("ca.key"))
		if err != nil {
			return err
		}
		ca.Leaf.NotAfter = time.Now().Add(left)
		der, err := x509.CreateCertificate(rand.Reader, ca.Leaf, ca.Leaf, ca.Leaf.PublicKey, ca.PrivateKey)
		if err != nil {
			return err
		}
		return f.write(file, block("CERTIFICATE", der), 0o644)
	}
	text, err := os.ReadFile(f.in(file))
	if err != nil {
		return err
	}
	claims := jwt.MapClaims{}
	old, _, err := jwt.NewParser().ParseUnverified(string(text), claims)
	if err != nil {
		return err
	}
	claims["exp"] = time.Now().Add(left).Unix()
	key := "jwt-signer.key"
	if old.Method == jwt.SigningMethodEdDSA {
		key = "issuer.seed"
	}
	return tokens.SaveAndSignTokenWithKeyFile(claims, f.in(key), f.in(file), 0o600)
}

// certify is a helper for certificates that last minutes; `openssl x509` counts in days.
func certify(f folder, inputFile, life string) error {
	left, err := time.ParseDuration(life)
	if err != nil {
		return err
	}
	ca, err := tls.LoadX509KeyPair(f.in("ca.pem"), f.in("ca.key"))
	if err != nil {
		return err
	}
	var input struct {
		Identity string
		CSR      struct{ CSR string }
	}
	var reply map[string]any
	text, err := os.ReadFile(inputFile)
	if err := firstError(err, json.Unmarshal(text, &input), json.NewDecoder(os.Stdin).Decode(&reply)); err != nil {
		return err
	}
	encoded, _ := pem.Decode([]byte(input.CSR.CSR))
	if encoded == nil {
		return fmt.Errorf("%s has no certificate request", inputFile)
	}
	request, err := x509.ParseCertificateRequest(encoded.Bytes)
	if err != nil {
		return err
	}
	wanted := template(input.Identity, []string{input.Identity})
	wanted.NotBefore, wanted.NotAfter = time.Now(), time.Now().Add(left)
	der, err := x509.CreateCertificate(rand.Reader, wanted, ca.Leaf, request.PublicKey, ca.PrivateKey)
	if err != nil {
		return err
	}
	reply["certificate"], reply["ca"] = block("CERTIFICATE", der), block("CERTIFICATE", ca.Leaf.Raw)
	return json.NewEncoder(os.Stdout).Encode(reply)
}
