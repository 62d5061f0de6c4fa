//go:build pkcs11 && linux

package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node"
)

// A software cluster moves to SoftHSM2 tokens, as docs/tasks/pkcs11-token.md says. They hold no Ed25519 keys.
func TestASoftwareClusterMovesToTokens(t *testing.T) {
	testtier.Slowest(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	m := move{proctest.StartNodes(t, 0)}
	t.Chdir(m.Dir)
	m.run("person new alice --no-passphrase")
	m.run("person new bob --no-passphrase")
	m.run("cluster setup alice.person bob.person --no-dual-control --yes " + m.prepare(m.Add("old")))
	proctest.ShortenEscrowNames(t, ".")
	for _, keyType := range []string{"aes-256", "hmac-256", "rsa-2048", "ecdsa-p256", "ed25519"} {
		m.run("key create " + keyType + " --type " + keyType)
	}
	m.run("key encrypt aes-256 --in bob.person --out ciphertext")
	const mac = "key mac hmac-256 --in bob.person"
	formerMAC, publics := m.run(mac), m.run("key public rsa-2048")+m.run("key public ecdsa-p256")
	m.run("client new --out app.pem")
	m.run("client add --name app --public app.pem.pub --role user --prefix ecdsa --verbs sign,list")
	m.run("export --out cluster.yaml")
	m.run("cluster backup --out last.backup")
	m.Nodes[0].Stop()

	if err := os.Rename("cluster.json", "old.json"); err != nil {
		t.Fatal(err)
	}
	m.Nodes = nil
	setUp := "cluster setup alice.person bob.person --escrow alice.escrow --at a=2 --no-dual-control --yes " +
		m.prepare(m.addWithToken("a")) + " " + m.prepare(m.addWithToken("b"))
	temp := m.Add("temp")
	setUp += " " + m.prepare(temp)
	t.Log(m.SetUpWithFiles(m.Nodes[0], bothEscrowFiles, strings.Fields(setUp)))
	m.says(m.MustFail(7, strings.Fields("apply cluster.yaml --skip-new-keys --yes")...), "key import-backup")
	m.run("--addr " + temp.Addr + " key import-backup last.backup")
	m.run("apply cluster.yaml --yes")
	m.run("apply cluster.yaml --diff --prune")
	m.AwaitAgreement()
	m.run("key sign ed25519 --in bob.person")

	const remove = "cluster change --remove temp --yes"
	m.says(m.MustFail(1, strings.Fields(remove)...), "--accept-loss")
	m.run(remove + " --accept-loss")
	temp.Destroy()
	check := func(n *proctest.Node) {
		m.Addresses = n.Addr
		m.says(m.run("key decrypt aes-256 --in ciphertext"), "# bob")
		if m.run(mac) != formerMAC || m.run("key public rsa-2048")+m.run("key public ecdsa-p256") != publics {
			t.Errorf("%s has other keys", n.Name)
		}
		for _, key := range []string{"rsa-2048", "ecdsa-p256"} {
			m.run("key sign " + key + " --in bob.person --out " + n.Name + key)
			m.run("key verify " + key + " --in bob.person --sig " + n.Name + key)
		}
		m.run("--key app.pem key sign ecdsa-p256 --in bob.person")
		m.Addresses = ""
	}
	check(m.Nodes[0])
	check(m.Nodes[1])
}

var bothEscrowFiles = strings.Fields("alice.escrow --identity alice.key bob.escrow --identity bob.key --with alice,bob")

// move is an operator's folder, and the nodes of all her clusters.
type move struct{ *proctest.Cluster }

func (m move) run(line string) string {
	m.T.Helper()
	return m.Nodectl(nil, strings.Fields(line)...)
}

func (m move) says(output string, texts ...string) {
	m.T.Helper()
	m.T.Log(output)
	for _, text := range texts {
		if !strings.Contains(strings.Join(strings.Fields(output), " "), text) {
			m.T.Errorf("that lacks %q", text)
		}
	}
}

func (m move) prepare(n *proctest.Node) (code string) {
	n.AwaitUnsealed()
	m.Nodes = append(m.Nodes, n)
	return m.Prepare(n, "alice.person")
}

// addWithToken starts a node with a token and a scratch token, which no other node sees.
func (m move) addWithToken(name string) *proctest.Node {
	must := func(err error) {
		if err != nil {
			m.T.Fatal(err)
		}
	}
	tokens, err := devcmd.OpenSoftHSM(m.Path(name + "-tokens"))
	must(err)
	m.T.Setenv("SOFTHSM2_CONF", tokens.ConfigPath())
	device, err := tokens.CreateToken(m.T.Context(), name, name)
	must(err)
	scratch, err := tokens.CreateToken(m.T.Context(), "scratch", node.ScratchLabel)
	must(err)
	n := m.Add(name)
	n.Kill()
	must(os.RemoveAll(n.File("")))
	n.Reconfigure(strconv.Quote("soft:"+n.DevicePath()), fmt.Sprintf("%q\nscratch: %q", device, scratch))
	n.Start()
	return n
}
