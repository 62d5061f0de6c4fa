//go:build pkcs11 && linux

package main

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// A cluster of SoftHSM2 tokens loses two of its three machines, and later all of them. Each restore fills blank tokens.
func TestAClusterOfTokensIsRestored(t *testing.T) {
	testtier.Slowest(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	m := move{proctest.StartNodes(t, 0)}
	t.Chdir(m.Dir)
	prepare := func(names ...string) (codes string) {
		for _, name := range names {
			codes += " " + m.prepare(m.addWithToken(name))
		}
		return codes
	}
	m.run("person new alice --no-passphrase")
	m.run("person new bob --no-passphrase")
	m.run("cluster setup alice.person bob.person --no-dual-control --yes" + prepare("a", "b", "c"))
	proctest.ShortenEscrowNames(t, ".")
	m.run("key create data --type aes-256")
	m.run("key encrypt data --in bob.person --out ciphertext")
	m.run("cluster backup --out old.backup")
	public := m.CreateKey("after-the-backup")
	m.AwaitAgreement()

	lose := func(count int) {
		for _, n := range m.Nodes[:count] {
			n.Destroy()
		}
		m.Nodes = m.Nodes[count:]
	}
	restore := func(args string) {
		command := "cluster restore --escrow alice.escrow --with alice,bob --send-share=false --yes " + args
		t.Log(m.SetUpWithFiles(m.Nodes[len(m.Nodes)-1], bothEscrowFiles, strings.Fields(command)))
		m.AwaitAgreement()
		for _, n := range m.Nodes {
			m.AwaitSignature(n, "after-the-backup", public)
			m.says(m.run("--addr "+n.Addr+" key decrypt data --in ciphertext"), "# bob")
		}
	}
	lose(2)
	m.Nodes[0].AwaitHealth(func(h api.Health) bool { return !h.Quorum })
	restore("--from old.backup --lost a,b --at e=2" + prepare("d", "e"))

	m.run("cluster backup --out new.backup")
	lose(3)
	restore("--from new.backup --lost c,d,e --at g=2" + prepare("f", "g"))
}
