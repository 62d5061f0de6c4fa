package devcmd

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func (d *devCluster) transitFile(name string) string { return filepath.Join(d.dir, "transit", name) }

// configureTransit assigns a port for Vault's Transit API to each node that has none, and creates
// the TLS certificate for those ports if necessary.
func (d *devCluster) configureTransit(ctx context.Context) error {
	// A stopped node's two configured ports appear to be free. Request three ports for each node, so that
	// enough remain after the configured ones are removed.
	ports, err := FreePorts(3 * len(d.nodes))
	if err != nil {
		return err
	}
	address := func(port int) string { return fmt.Sprint("127.0.0.1:", port) }
	for _, n := range d.nodes {
		taken := []string{n.listen, n.settings["transit-listen"]}
		ports = slices.DeleteFunc(ports, func(port int) bool { return slices.Contains(taken, address(port)) })
	}
	for i, n := range d.nodes {
		switch {
		case n.settings["transit-listen"] != "":
			continue
		case n.settings["api-cert"] != "" || n.isRunning(ctx):
			return cli.WithHint("stop the node, and remove any api-cert from "+n.configPath,
				fmt.Errorf("cannot enable the Transit API on %s while it is running or has api-cert set", n.name))
		}
		n.settings["transit-listen"] = address(ports[i])
		n.settings["api-cert"], n.settings["api-cert-key"] = d.transitFile("cert.pem"), d.transitFile("key.pem")
		if err := n.writeSettings(); err != nil {
			return err
		}
	}
	if cli.IsMissingOrEmpty(d.transitFile("ca.pem")) {
		return d.writeCertificates()
	}
	return nil
}

// writeCertificates creates a server certificate for loopback, issued by a CA whose key is discarded.
// It writes ca.pem last, because that file marks the set as complete.
func (d *devCluster) writeCertificates() error {
	caKey, caErr := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	key, keyErr := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	dirErr := os.MkdirAll(d.transitFile(""), 0o700)
	if err := errors.Join(caErr, keyErr, dirErr); err != nil {
		return err
	}
	ca := &x509.Certificate{
		Subject: pkix.Name{CommonName: "nodectl dev CA"}, SubjectKeyId: []byte(rand.Text()[:20]),
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(10, 0, 0),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	leaf := &x509.Certificate{
		Subject: pkix.Name{CommonName: "localhost"}, NotBefore: ca.NotBefore, NotAfter: ca.NotAfter,
		DNSNames: []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	caDER, caErr := x509.CreateCertificate(rand.Reader, ca, ca, caKey.Public(), caKey)
	leafDER, leafErr := x509.CreateCertificate(rand.Reader, leaf, ca, key.Public(), caKey)
	keyDER, keyErr := x509.MarshalPKCS8PrivateKey(key)
	if err := errors.Join(caErr, leafErr, keyErr); err != nil {
		return err
	}

	writePEM := func(name, blockType string, der []byte) error {
		return secret.WriteFile(d.transitFile(name), pem.EncodeToMemory(&pem.Block{Type: blockType, Bytes: der}))
	}
	if err := writePEM("key.pem", "PRIVATE KEY", keyDER); err != nil {
		return err
	}
	if err := writePEM("cert.pem", "CERTIFICATE", leafDER); err != nil {
		return err
	}
	return writePEM("ca.pem", "CERTIFICATE", caDER)
}

// writeTransitEnv writes transit.env, which sets the environment variables for Vault's clients.
// If the client "transit" or its token file is missing, it first tries to add the client with a new token.
func (d *devCluster) writeTransitEnv() error {
	var list api.Clients
	if out, err := d.nodectl("client", "list", "-o", "json"); err != nil {
		return err
	} else if err := json.Unmarshal([]byte(out), &list); err != nil {
		return err
	}
	tokenPath, envPath := d.transitFile("token"), filepath.Join(d.dir, "transit.env")
	exists := slices.ContainsFunc(list.Clients, func(c api.Client) bool { return c.Name == "transit" })
	if !exists || cli.IsMissingOrEmpty(tokenPath) {
		os.Remove(tokenPath)
		_, err := d.nodectl("client", "add", "--name", "transit", "--token", "--valid-for", "forever",
			"--prefix", "transit/", "--verbs", "all", "--out", tokenPath)
		if err != nil { // only warn: the user needs running nodes to fix the cause
			d.app.Infof("warning: %s was not written: %v", envPath, err)
			return errors.Join(os.RemoveAll(tokenPath), os.RemoveAll(envPath))
		}
	}
	token, err := os.ReadFile(tokenPath)
	if err != nil {
		return err
	}
	d.app.Infof("to configure Vault clients, run: . %s", words.ShellQuote(envPath))
	return secret.WriteFile(envPath, fmt.Appendf(nil,
		"export VAULT_ADDR=%s\nexport VAULT_CACERT=%s\nexport VAULT_TOKEN=%s\n",
		words.ShellQuote("https://"+d.nodes[0].settings["transit-listen"]), words.ShellQuote(d.transitFile("ca.pem")),
		words.ShellQuote(string(token))))
}
