//go:build pkcs11 && linux

package main

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/demo"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node"
)

// A software cluster moves to SoftHSM2 tokens, as docs/repair/repair-everything.md says. They hold no Ed25519 keys.
func TestASoftwareClusterMovesToTokens(t *testing.T) {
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
	m.run("cluster backup --out last.backup")
	m.Nodes[0].Stop()

	setUp := "cluster setup alice.person bob.person --from last.backup --escrow alice.escrow --at a=2 --yes " +
		m.prepare(m.addWithToken("a")) + " " + m.prepare(m.addWithToken("b"))
	m.says(m.MustFail(1, strings.Fields(setUp)...), "no new device can import", "software device", "--accept-loss",
		"aes-256@1", "hmac-256@1", "rsa-2048@1", "ecdsa-p256@1", "ed25519@1")
	temp := m.Add("temp")
	told := m.SetUpWithFiles(m.Nodes[1], bothEscrowFiles, strings.Fields(setUp+" "+m.prepare(temp)))
	if m.says(told, "only temp can hold ed25519@1"); strings.Count(told, "only temp") != 1 {
		t.Errorf("the tokens can hold all other keys:\n%s", told)
	}
	m.run("key sign ed25519 --in bob.person")
	m.run("cluster backup --out converted.backup")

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
		m.Addresses = ""
	}
	check(m.Nodes[1])
	check(m.Nodes[2])

	// The converted keys need no software device in the next rebuild.
	m.Nodes[1].Destroy()
	m.Nodes[2].Destroy()
	c := m.addWithToken("c")
	again := strings.Fields("cluster setup alice.person --from converted.backup --escrow alice.escrow --yes " + m.prepare(c))
	m.says(m.MustFail(1, again...), "no new device can import ed25519@1")
	m.says(m.SetUpWithFiles(c, bothEscrowFiles, append(again, "--accept-loss")), "left out: no new device can import ed25519@1")
	if check(c); slices.Contains(strings.Fields(m.run("key list")), "ed25519") {
		t.Error("the key that was left out is listed")
	}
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
	tokens, err := demo.OpenSoftHSM(m.Path(name + "-tokens"))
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
