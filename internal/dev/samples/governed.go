package main

import (
	"bytes"
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"strings"
)

//go:embed tokens.sh
var tokensScript string

// governed makes a cluster with two operators under dual control. It has imported keys, certificates,
// HMAC and ML-DSA keys, rotation schedules, and an agent's tokens and mounts.
func (m *generator) governed() {
	c := m.startCopy("governed")
	defer c.stop()
	c.hmacAndMLDSA()
	c.importKeys()
	c.certificates()
	c.nodectl("key", "create", "released/hourly", "--type", "aes-256", "--rotate-every", "1h")
	c.nodectl("key", "schedule", "released/aes-192", "--rotate-every", "3650d")
	c.nodectl("key", "create", "released/named", "--type", "ecdsa-p256", "--client", "app")
	check(os.Mkdir(c.at("agent"), 0o700))
	c.underAgent(tokensScript)
	c.dualControl()
	c.nodectl("cluster", "backup", "--out", c.at("governed.backup"))
	c.saveOutputs("key list", "client list", "cluster token list", "operator policy", "key rule show released/root")
	c.packAll("governed.tar.gz")
}

func (c *devCluster) hmacAndMLDSA() {
	for _, kind := range []string{"hmac-256", "hmac-384", "hmac-512"} {
		c.nodectl("key", "create", "released/"+kind, "--type", kind)
		c.mac(kind)
	}
	for _, kind := range []string{"mldsa-44", "mldsa-65", "mldsa-87"} {
		c.nodectl("key", "create", "released/"+kind, "--type", kind)
		c.sign(kind)
	}
}

// mac keeps a MAC of the message by the first version of released/NAME.
func (c *devCluster) mac(name string) {
	c.nodectl("key", "mac", "released/"+name+"@1", "--in", c.at("message"), "--out", c.at("mac."+name))
}

// sign keeps the public key of released/NAME, and its signature of the message.
func (c *devCluster) sign(name string) {
	check(os.WriteFile(c.at("public."+name+".pem"), c.nodectl("key", "public", "released/"+name), 0o644))
	c.nodectl("key", "sign", "released/"+name, "--in", c.at("message"), "--out", c.at("sig."+name))
}

// importKeys imports keys that OpenSSL made. Their files stay in the folder imported.
func (c *devCluster) importKeys() {
	check(os.Mkdir(c.at("imported"), 0o700))
	file := func(name, line string) string {
		check(os.WriteFile(c.at("imported/"+name), c.run("openssl", strings.Fields(line)...), 0o600))
		return c.at("imported/" + name)
	}
	for name, line := range map[string]string{
		"rsa":     "genpkey -algorithm RSA",
		"ed25519": "genpkey -algorithm ED25519",
		"ecdsa":   "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -subj /CN=imported -days 7300",
	} {
		c.nodectl("key", "import", "released/imported-"+name, file(name, line))
		c.sign("imported-" + name)
	}
	for name, kind := range map[string]string{"aes": "aes-256", "hmac": "hmac-256"} {
		c.nodectl("key", "import", "released/imported-"+name, file(name+"-1", "rand -hex 32"),
			file(name+"-2", "rand -hex 32"), "--type", kind)
		c.mac("imported-" + name)
	}
	c.nodectl("key", "encrypt", "released/imported-aes", "--in", c.at("plain"), "--out", c.at("cipher.imported-aes"))
}

// certificates makes a root CA, a key with a certificate from it, and a CRL.
func (c *devCluster) certificates() {
	for _, name := range []string{"root", "web"} {
		c.nodectl("key", "create", "released/"+name, "--type", "ecdsa-p256")
	}
	issue := func(out string, args ...string) {
		c.nodectl(append([]string{"key", "certificate", "sign", "released/root@1", "--out", c.at(out)}, args...)...)
	}
	issue("root.crt", "--self", "--ca", "--subject", "CN=Sample Root", "--valid-for", "7300d")
	c.nodectl("key", "csr", "released/web", "--subject", "CN=www.example.org", "--dns", "www.example.org",
		"--out", c.at("web.csr"))
	issue("web.crt", "--csr", c.at("web.csr"), "--valid-for", "7000d")
	c.nodectl("key", "certificate", "set", "released/web", c.at("web.crt"), c.at("root.crt"))
	issue("root.crl", "--crl", "--revoke", "0badc0de", "--valid-for", "7000d")
	for _, name := range []string{"root", "web", "imported-ecdsa"} {
		check(os.WriteFile(c.at("chain."+name+".pem"),
			c.nodectl("key", "certificate", "show", "released/"+name), 0o644))
	}
}

// dualControl adds the operator bob and turns dual control on. Both operators then approve a join token, the
// approver dana, and a rule for the root CA.
func (c *devCluster) dualControl() {
	c.nodectl("operator", "new", "--out", c.at("bob.pem"), "--name", "bob")
	c.nodectl("operator", "add", c.at("bob.pem.pub"), "--name", "bob", "--approvals", "2", "--wait")
	c.withBob("operator", "policy", "--dual-control", "--reason", "sample", "--wait")
	c.withBob("cluster", "token", "--name", "approved", "--wait")
	c.nodectl("client", "new", "--out", c.at("dana.pem"))
	c.withBob("client", "add", "--name", "dana", "--public", c.at("dana.pem.pub"), "--role", "approver", "--wait")
	c.withBob("key", "rule", "set", "released/root", "--approvals", "1", "--approvers", "developer,dana",
		"--exclude-asker", "--wait")
}

// withBob runs a command line as the first operator, while bob approves every ceremony that waits for him.
func (c *devCluster) withBob(args ...string) {
	var said bytes.Buffer
	command := exec.Command(c.program, c.asOperator(args)...)
	command.Stderr = &said
	check(command.Start())
	defer command.Process.Kill()
	ended := make(chan error, 1)
	go func() { ended <- command.Wait() }()
	await("nodectl "+strings.Join(args, " "), func() bool {
		c.bobApproves()
		return len(ended) > 0
	})
	if err := <-ended; err != nil {
		panic(fmt.Errorf("nodectl %s: %w\n%s", strings.Join(args, " "), err, &said))
	}
}

func (c *devCluster) bobApproves() {
	var list struct{ Ceremonies []struct{ ID string } }
	check(json.Unmarshal(c.queryJSON("ceremony list --mine --key "+c.at("bob.pem")), &list))
	for _, ceremony := range list.Ceremonies {
		c.nodectl("--key", c.at("bob.pem"), "ceremony", "approve", ceremony.ID, "--yes")
	}
}
