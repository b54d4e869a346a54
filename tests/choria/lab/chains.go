package main

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"math/big"
	random "math/rand"
	"net"
	"net/url"
	"slices"
	"sync"
	"time"
)

// verifyChain takes a chain, roots and "client" or "broker", and verifies as crypto/tls does in a handshake.
func verifyChain(input [3]string) (any, error) {
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	options.Roots.AppendCertsFromPEM([]byte(input[1]))
	if input[2] == "client" {
		options.KeyUsages = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	}

	var leaf *x509.Certificate
	for block, rest := pem.Decode([]byte(input[0])); block != nil; block, rest = pem.Decode(rest) {
		certificate, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		if leaf == nil {
			leaf = certificate
		} else {
			options.Intermediates.AddCert(certificate)
		}
	}
	_, err := leaf.Verify(options)
	return true, err
}

func sure[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

var authorityKeys = sync.OnceValue(func() []crypto.Signer {
	keys := []crypto.Signer{sure(rsa.GenerateKey(rand.Reader, 2048)), ed25519.NewKeyFromSeed(make([]byte, 32))}
	for _, curve := range []elliptic.Curve{elliptic.P256(), elliptic.P256(), elliptic.P384(), elliptic.P521()} {
		keys = append(keys, sure(ecdsa.GenerateKey(curve, rand.Reader)))
	}
	return keys
})

var serverNames = []string{"web1.prod.example.net", "WEB1.Lab.example.net", "example.net", "notexample.net", "a_b.example.net", "10.1.2.3"}

// chainDice makes all choices for one hierarchy of CAs.
type chainDice struct {
	*random.Rand
	// What most of its certificates have. With everything at once, hardly a chain would be valid.
	topic string
}

func oneOf[T any](d chainDice, choices ...T) T { return choices[d.Intn(len(choices))] }

func (d chainDice) rarely() bool { return d.Intn(40) == 0 }

func (d chainDice) has(topic string, oneIn int) bool { return d.topic == topic && d.Intn(oneIn) == 0 }

// generateChain returns a signing CA with its key, the roots of a broker, and two chains from that CA: "plain" is that of the
// server "name", and "rich" is what a helper might return.
func generateChain(seed int64) (any, error) {
	d := chainDice{Rand: random.New(random.NewSource(seed))}
	d.topic = oneOf(d, "names", "names", "policies", "usages")

	var parent *x509.Certificate
	var parentKey crypto.Signer
	var root, roots, intermediates string
	for level := range 1 + d.Intn(4) {
		own, key := d.authority(d.name(level)), oneOf(d, authorityKeys()...)
		if level == 0 {
			root = d.sign(own, key, own, key)
			roots = root
		} else {
			intermediates = d.sign(own, key, parent, parentKey) + intermediates
		}
		// The broker also trusts another certificate of this CA, or only one with another key.
		if other := d.authority(own.RawSubject); d.Intn(10) == 0 {
			roots = d.sign(other, key, other, key) + roots
		} else if otherKey := oneOf(d, authorityKeys()...); d.rarely() {
			roots = d.sign(other, otherKey, other, otherKey)
		}
		parent, parentKey = own, key
	}

	name := oneOf(d, serverNames...)
	plain := d.certificate(d.name(9))
	if address := net.ParseIP(name); address != nil {
		plain.IPAddresses = []net.IP{address}
	} else {
		plain.DNSNames = []string{name}
	}
	rich := *plain
	d.vary(&rich)
	d.addNames(&rich)

	leafKey := authorityKeys()[2]
	plainDER := sure(x509.CreateCertificate(rand.Reader, plain, parent, leafKey.Public(), parentKey))
	return map[string]string{
		"name": name, "roots": roots, "signer": intermediates + root,
		"key":   armoured("PRIVATE KEY", sure(x509.MarshalPKCS8PrivateKey(parentKey))),
		"plain": armoured("CERTIFICATE", plainDER) + intermediates,
		"rich":  d.sign(&rich, leafKey, parent, parentKey) + intermediates,
	}, nil
}

func armoured(label string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der}))
}

// name has repeated and multi-valued parts in several encodings.
func (d chainDice) name(level int) []byte {
	part := func() pkix.AttributeTypeAndValue {
		kind := oneOf(d, asn1.ObjectIdentifier{0, 9, 2342, 19200300, 100, 1, 25}, asn1.ObjectIdentifier{2, 5, 4, 11})
		text := func(tag int, text string) asn1.RawValue { return asn1.RawValue{Tag: tag, Bytes: []byte(text)} }
		return pkix.AttributeTypeAndValue{Type: kind, Value: oneOf(d,
			text(asn1.TagIA5String, "example"), text(asn1.TagPrintableString, "R&D"), text(asn1.TagUTF8String, "Zürich"),
			text(asn1.TagT61String, "Z\xfcrich"), text(asn1.TagBMPString, "\x00I\x00T"), text(asn1.TagNumericString, "42"))}
	}
	name := pkix.Name{CommonName: fmt.Sprint("level ", level)}.ToRDNSequence()
	for range d.Intn(4) {
		name = append(name, pkix.RelativeDistinguishedNameSET{part(), part()}[:1+d.Intn(2)])
	}
	slices.Reverse(name)
	return sure(asn1.Marshal(name))
}

func (d chainDice) certificate(name []byte) *x509.Certificate {
	now := time.Now()
	return &x509.Certificate{SerialNumber: big.NewInt(d.Int63()), RawSubject: name, NotBefore: now.AddDate(-1, 0, 0), NotAfter: now.AddDate(1, 0, 0)}
}

// extend adds the extension 2.5.29.id with one of these hexadecimal values.
func (d chainDice) extend(c *x509.Certificate, id int, values ...string) {
	value := sure(hex.DecodeString(oneOf(d, values...)))
	c.ExtraExtensions = append(c.ExtraExtensions, pkix.Extension{Id: []int{2, 5, 29, id}, Critical: d.Intn(2) == 0, Value: value})
}

// vary changes what applies to both CAs and leaves.
func (d chainDice) vary(c *x509.Certificate) {
	if d.rarely() {
		*oneOf(d, &c.NotBefore, &c.NotAfter) = time.Now().AddDate(0, oneOf(d, -1, 1), 0)
	}
	if d.rarely() {
		d.extend(c, 99, "0500")
	}
	for d.has("usages", 3) {
		c.ExtKeyUsage = append(c.ExtKeyUsage, oneOf(d, x509.ExtKeyUsageAny, x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageCodeSigning))
	}
	for _, policy := range []string{"1.2.3", "1.2.4", "2.5.29.32.0"} {
		if d.has("policies", 2) {
			c.Policies = append(c.Policies, sure(x509.ParseOID(policy)))
		}
	}
}

func (d chainDice) addNames(c *x509.Certificate) {
	switch d.Intn(5) {
	case 0:
		c.DNSNames = oneOf(d, nil, []string{"*.example.net"}, []string{"a.prod.example.net", "example.org"})
	case 1:
		c.EmailAddresses = []string{oneOf(d, "pki@example.net", "ops@prod.example.net")}
	case 2:
		c.URIs = []*url.URL{sure(url.Parse(oneOf(d, "spiffe://prod.example.net/a", "https://u@example.net:8/", "urn:a:b")))}
	case 3:
		c.IPAddresses = []net.IP{net.ParseIP(oneOf(d, "10.200.0.1", "fd00::1"))}
	}
}

func (d chainDice) authority(name []byte) *x509.Certificate {
	c := d.certificate(name)
	d.vary(c)
	c.BasicConstraintsValid, c.IsCA, c.MaxPathLen = !d.has("usages", 30), !d.has("usages", 30), -1
	if c.IsCA && d.has("usages", 3) {
		c.MaxPathLen, c.MaxPathLenZero = d.Intn(3), true
	}
	if d.has("usages", 4) {
		c.KeyUsage = oneOf(d, x509.KeyUsageCertSign, x509.KeyUsageCertSign|x509.KeyUsageCRLSign, x509.KeyUsageDigitalSignature)
	}

	c.PermittedDNSDomainsCritical = d.Intn(2) == 0
	for d.has("names", 2) {
		list := oneOf(d, &c.PermittedDNSDomains, &c.PermittedDNSDomains, &c.ExcludedDNSDomains, &c.PermittedEmailAddresses,
			&c.ExcludedEmailAddresses, &c.PermittedURIDomains, &c.ExcludedURIDomains)
		*list = append(*list, oneOf(d, "example.net", ".example.net", "PROD.example.net", "net", "", "*.example.net", "pki@example.net"))
	}
	if d.has("names", 5) {
		_, network, _ := net.ParseCIDR(oneOf(d, "10.0.0.0/9", "0.0.0.0/0", "fd00::/8"))
		*oneOf(d, &c.PermittedIPRanges, &c.ExcludedIPRanges) = []*net.IPNet{network}
	}
	if d.has("names", 20) {
		// Permits the directory O=A, or the malformed domain "net.".
		d.extend(c, 30, "3014a0123010a40e300c310a3008060355040a0c0141", "300aa008300682046e65742e")
	}
	if d.has("names", 8) {
		d.addNames(c)
	}

	if d.has("policies", 2) {
		// Requires a policy after 0, 1 or 2 certificates; the last also inhibits mapping.
		d.extend(c, 36, "3003800100", "3003800101", "3003800102", "3006800100810100")
	}
	if d.has("policies", 3) {
		// Maps 1.2.3 to 1.2.4.
		d.extend(c, 33, "300a300806022a0306022a04")
	}
	if d.has("policies", 4) {
		// Inhibits anyPolicy.
		d.extend(c, 54, "020100", "020101")
	}
	return c
}

func (d chainDice) sign(c *x509.Certificate, key crypto.Signer, parent *x509.Certificate, parentKey crypto.Signer) string {
	var weak x509.SignatureAlgorithm
	switch parentKey.(type) {
	case *rsa.PrivateKey:
		c.SignatureAlgorithm = oneOf(d, x509.SHA256WithRSA, x509.SHA384WithRSA, x509.SHA512WithRSA, x509.SHA256WithRSAPSS, x509.SHA512WithRSAPSS)
		weak = x509.SHA1WithRSA
	case *ecdsa.PrivateKey:
		c.SignatureAlgorithm = oneOf(d, x509.ECDSAWithSHA256, x509.ECDSAWithSHA384, x509.ECDSAWithSHA512)
		weak = x509.ECDSAWithSHA1
	}
	if d.rarely() {
		c.SignatureAlgorithm = weak
	}
	return armoured("CERTIFICATE", sure(x509.CreateCertificate(rand.Reader, c, parent, key.Public(), parentKey)))
}
