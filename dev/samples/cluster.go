package main

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"
)

// devCluster is a nodectl dev that runs in dir/D, with an operator's files next to D.
type devCluster struct {
	*generator
	dir string
	dev *exec.Cmd
}

// startTimeout limits how long a cluster may take to start and to end.
const startTimeout = time.Minute

func (m *generator) start(dir string) *devCluster {
	c := &devCluster{generator: m, dir: dir}
	log, err := os.Create(filepath.Join(dir, "dev.log"))
	check(err)
	defer log.Close()
	c.dev = exec.Command(m.program, "dev", "--dir", c.at("D"))
	c.dev.Stdout, c.dev.Stderr = log, log
	check(c.dev.Start())
	for end := time.Now().Add(startTimeout); ; time.Sleep(50 * time.Millisecond) {
		said, err := os.ReadFile(log.Name())
		check(err)
		if bytes.Contains(said, []byte("ready\n")) {
			return c
		}
		if time.Now().After(end) {
			c.stop()
			panic(fmt.Errorf("no cluster after %v: %s", startTimeout, said))
		}
	}
}

func (c *devCluster) stop() {
	if c.dev != nil {
		check(c.dev.Process.Signal(syscall.SIGINT))
		check(c.dev.Wait())
		c.dev = nil
	}
}

func (c *devCluster) at(name string) string { return filepath.Join(c.dir, name) }

// nodectl runs a command line as the operator.
func (c *devCluster) nodectl(args ...string) []byte {
	return c.run(c.program, c.asOperator(args)...)
}

func (c *devCluster) asOperator(args []string) []string {
	return append([]string{"--cluster", c.at("D/cluster.json"), "--key", c.at("D/operator.pem")}, args...)
}

// queryJSON returns what a command line prints as JSON.
func (c *devCluster) queryJSON(line string) []byte {
	return c.nodectl(append(strings.Fields(line), "-o", "json")...)
}

// onNode runs a command line over the socket of a node.
func (c *devCluster) onNode(number int, args ...string) []byte {
	return c.nodectl(append([]string{"--addr", fmt.Sprintf("unix:%s/node-%d/socket", c.at("D"), number)}, args...)...)
}

// keyTypes are the types that a software device makes without a policy for legacy types.
var keyTypes = []string{
	"rsa-2048", "rsa-3072", "rsa-4096", "ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "ed25519", "aes-128",
	"aes-192", "aes-256",
}

// cluster makes three nodes with keys of all types, and the files that their owner has.
func (m *generator) cluster() {
	dir := filepath.Join(m.work, "cluster")
	check(os.Mkdir(dir, 0o700))
	c := m.start(dir)
	defer c.stop()
	check(os.WriteFile(c.at("message"), c.nodectl("random", "500"), 0o644))
	check(os.WriteFile(c.at("plain"), []byte("old plaintext\n"), 0o644))
	for _, kind := range keyTypes {
		key := "released/" + kind
		c.nodectl("key", "create", key, "--type", kind, "--label", "env=test",
			"--label", "made-by="+filepath.Base(m.folder))
		if strings.HasPrefix(kind, "aes-") {
			continue
		}
		c.sign(kind)
	}
	c.mac("aes-128")
	c.nodectl("key", "create", "released/both", "--type", "ecdsa-p256", "--usage", "sign,verify,derive")
	for _, rotated := range []string{"aes-256", "ecdsa-p256"} {
		c.nodectl("key", "rotate", "released/"+rotated)
	}
	for _, kind := range []string{"aes-256", "rsa-2048"} {
		c.nodectl("key", "encrypt", "released/"+kind, "--in", c.at("plain"), "--out", c.at("cipher."+kind))
	}
	for name, verb := range map[string]string{"gone": "delete", "off": "disable"} {
		c.nodectl("key", "create", "released/"+name, "--type", "ed25519")
		line := []string{"key", verb, "released/" + name}
		if verb == "delete" {
			line = append(line, "--yes")
		}
		c.nodectl(line...)
	}
	c.nodectl("client", "new", "--out", c.at("app.pem"))
	c.nodectl("client", "add", "--name", "app", "--public", c.at("app.pem.pub"), "--role", "user",
		"--prefix", "released/", "--verbs", "create,sign,decrypt,list")
	c.nodectl("cluster", "backup", "--out", c.at("custodians.backup"))
	c.escrow("alice", "bob", "carol")
	c.shareFiles()
	c.packAll("cluster.tar.gz")
}

// packAll stops the cluster, and writes an archive of it and of all files next to it.
func (c *devCluster) packAll(archive string) {
	c.stop()
	c.makeRelocatable()
	entries, err := filepath.Glob(c.at("*"))
	check(err)
	var names []string
	for _, entry := range entries {
		if name := filepath.Base(entry); name != "dev.log" {
			names = append(names, name)
		}
	}
	c.pack(archive, c.dir, names...)
}

// escrow writes a file for each person, any two of which are enough, and each person's age key.
func (c *devCluster) escrow(people ...string) {
	line := []string{"dkek", "escrow", "--threshold", "2"}
	for _, name := range people {
		key := c.run("age-keygen")
		check(os.WriteFile(c.at(name+".key"), key, 0o600))
		recipient := regexp.MustCompile(`age1\w+`).Find(key)
		line = append(line, "--person", fmt.Sprintf("%s=%s@node-1", name, recipient))
	}
	c.nodectl(line...)
	check(os.Mkdir(c.at("escrow"), 0o755))
	c.onNode(1, "dkek", "escrow", c.at("escrow"))
	c.run("sh", "-c", `for file in "$0"/*.escrow; do mv "$file" "${file%-*-*}.escrow"; done`, c.at("escrow"))
}

// shareFiles writes the two files of an export.
func (c *devCluster) shareFiles() {
	check(os.WriteFile(c.at("pw"), []byte("fixture-password-1\n"), 0o600))
	c.nodectl("dkek", "export", "--holder", "node-1", "--holder", "node-2", "--reason", "sample")
	for number := 1; number <= 2; number++ {
		c.onNode(number, "dkek", "export", c.at(fmt.Sprintf("share-%d.pbe", number)),
			"--password-source", "file:"+c.at("pw"))
	}
}

// makeRelocatable removes from a stopped cluster what belongs to this machine. In the
// configurations, it replaces the cluster's folder with @DIR@.
func (c *devCluster) makeRelocatable() {
	for _, pattern := range []string{"D/env", "D/*/log", "D/*/pid", "D/*/socket"} {
		found, err := filepath.Glob(c.at(pattern))
		check(err)
		for _, file := range found {
			check(os.Remove(file))
		}
	}
	c.replaceInConfigs(c.at("D"), "@DIR@")
}

// replaceInConfigs changes a folder's name in the configurations.
func (c *devCluster) replaceInConfigs(old, new string) {
	files, err := filepath.Glob(c.at("D/*/config.yaml"))
	check(err)
	for _, file := range files {
		content, err := os.ReadFile(file)
		check(err)
		check(os.WriteFile(file, bytes.ReplaceAll(content, []byte(old), []byte(new)), 0o600))
	}
}

// sign keeps the public key of released/NAME, and its signature of the message.
func (c *devCluster) sign(name string) {
	check(os.WriteFile(c.at("public."+name+".pem"), c.nodectl("key", "public", "released/"+name), 0o644))
	c.nodectl("key", "sign", "released/"+name, "--in", c.at("message"), "--out", c.at("sig."+name))
}

// mac keeps a MAC of the message by the first version of released/NAME.
func (c *devCluster) mac(name string) {
	c.nodectl("key", "mac", "released/"+name+"@1", "--in", c.at("message"), "--out", c.at("mac."+name))
}
