package e2e

import (
	"errors"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

const softHSMModule = "/usr/lib/softhsm/libsofthsm2.so"

// countedAgent passes requests on to OpenSSH's agent, and counts the signatures. Like some OpenPGP cards, it signs
// no more than 255 bytes with Ed25519.
type countedAgent struct {
	agent.Agent
	signed *atomic.Int32
}

func (c countedAgent) Sign(key ssh.PublicKey, data []byte) (*ssh.Signature, error) {
	if key.Type() == ssh.KeyAlgoED25519 && len(data) > 255 {
		return nil, errors.New("too long")
	}
	c.signed.Add(1)
	return c.Agent.Sign(key, data)
}

// agentUser is a person with an ssh-agent, and a cluster file of their own.
type agentUser struct {
	t      *testing.T
	dir    string
	env    []string
	signed atomic.Int32
}

func newAgentUser(t *testing.T, d *proctest.Dev) *agentUser {
	u := &agentUser{t: t, dir: t.TempDir()}
	openSSH, counted := filepath.Join(u.dir, "openssh"), filepath.Join(u.dir, "counted")
	u.env = []string{"PATH=" + filepath.Dir(d.Program) + ":" + os.Getenv("PATH"), "HOME=" + u.dir, "SOFTHSM2_CONF=" + u.dir + "/softhsm.conf",
		"NODECTL_CLUSTER=cluster.json", "SSH_AUTH_SOCK=" + counted, "OPENSSH=" + openSSH, "MODULE=" + softHSMModule, "D=" + d.Dir}
	running := exec.Command("ssh-agent", "-D", "-a", openSSH, "-P", "/usr/lib/*")
	running.Env = u.env
	if err := running.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		running.Process.Signal(os.Interrupt)
		running.Wait()
	})
	d.Eventually("ssh-agent listens", func() bool { _, err := os.Stat(openSSH); return err == nil })
	listener, err := net.Listen("unix", counted)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			go u.pass(conn, openSSH)
		}
	}()
	return u
}

func (u *agentUser) pass(conn io.ReadWriteCloser, path string) {
	defer conn.Close()
	if behind, err := net.Dial("unix", path); err == nil {
		defer behind.Close()
		agent.ServeAgent(countedAgent{agent.NewClient(behind), &u.signed}, conn)
	}
}

// run runs a script, and checks its signatures. Its output must have each of want, except those after a !.
func (u *agentUser) run(signatures int32, script string, want ...string) {
	u.t.Helper()
	command := exec.CommandContext(u.t.Context(), "sh", "-ec", script)
	command.Dir, command.Env = u.dir, u.env
	out, err := command.CombinedOutput()
	if err != nil {
		u.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	if got := u.signed.Swap(0); got != signatures {
		u.t.Errorf("%s: %d signatures, want %d", script, got, signatures)
	}
	for _, text := range want {
		if text, absent := strings.CutPrefix(text, "!"); strings.Contains(string(out), text) == absent {
			u.t.Errorf("%s: has %q: %t\n%s", script, text, absent, out)
		}
	}
}

// Bob is an operator with an Ed25519 key in OpenSSH's agent, and ci a client with a P-256 key in a token.
// The counts are those of docs/reference/access.md.
func TestKeysInSSHAgent(t *testing.T) {
	testtier.Programs(t, "ssh-agent", "ssh-add", "ssh-keygen", "softhsm2-util", "pkcs11-tool")
	testtier.Files(t, softHSMModule)
	u := newAgentUser(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")))
	u.run(0, `mkdir tokens; echo "directories.tokendir = $PWD/tokens" > softhsm.conf
		softhsm2-util --init-token --free --label card --pin 1234 --so-pin 123456
		pkcs11-tool --module $MODULE --login --pin 1234 --keypairgen --key-type EC:prime256v1 --label card --id 01
		printf '#!/bin/sh\necho 1234\n' > pin; chmod +x pin
		export SSH_AUTH_SOCK=$OPENSSH
		SSH_ASKPASS=./pin SSH_ASKPASS_REQUIRE=force ssh-add -s $MODULE
		echo "no-pty,command=\"echo a b\" $(ssh-add -L)" > ci.pub
		ssh-keygen -q -t ed25519 -N '' -C bob@laptop -f bob; ssh-add bob; rm bob
		ssh-keygen -q -t ed25519 -N '' -f other
		. $D/env; cp $NODECTL_CLUSTER cluster.json
		nodectl operator add bob.pub --approvals 1 --wait
		nodectl client add --name ci --public ci.pub --prefix '' --verbs sign,list`)
	u.env = append(u.env, "NODECTL_KEY=bob.pub")
	const waiting = `$(grep -o 'approve [0-9a-f]*' refused | head -n 1 | cut -d' ' -f2)`
	u.run(1, "nodectl cluster status")
	u.run(1, "touch -d yesterday cluster.json; nodectl --key ssh-agent:bob@laptop key create k --type ecdsa-p256")
	u.run(1, "nodectl --key ssh-agent:card key sign k --in pin --out sig")
	u.run(2, "nodectl key rule set k --approvals 1 --wait")
	u.run(2, "nodectl dkek drill")
	u.run(2, "nodectl operator policy --stale-for 2h --wait")
	u.run(1, "nodectl --key ci.pub key sign k --in ci.pub --out sig2 --no-wait 2>refused")
	u.run(2, "nodectl approve --yes "+waiting, "client ci (according to node node-", "!CLUSTER FILE", "!new member")
	u.run(1, "nodectl --key ci.pub key sign k --in bob.pub --out sig2 --no-wait 2>refused")
	u.run(2, "nodectl ceremony deny "+waiting)
	u.run(3, "nodectl cluster diagnose || true", "!ssh-agent")
	u.run(0, "nodectl __complete key show ''")
	u.run(1, "nodectl key create ssh/login --type ecdsa-p256")
	u.run(1, "nodectl --key ci.pub agent --protocols ssh -- sh -c 'ssh-add -l && ssh-add -l'", "ECDSA")
	u.run(0, "! nodectl --key other.pub key list", "key not found", `"bob@laptop"`, "ssh-add FILE")
	u.run(0, "! SSH_AUTH_SOCK= nodectl key list", "SSH_AUTH_SOCK is not set")
	u.run(0, "! SSH_AUTH_SOCK=$PWD/a/ssh nodectl agent --dir a", "nodectl agent's own socket")
	t.Run("a new member stays marked", func(t *testing.T) { u.t = t; newMemberStaysMarked(u) })
}

// newMemberStaysMarked gives Bob a cluster file from before node-3 joined.
func newMemberStaysMarked(u *agentUser) {
	path := filepath.Join(u.dir, "cluster.json")
	file, err := client.ReadClusterFile(path)
	if err != nil {
		u.t.Fatal(err)
	}
	file.Cluster.Members = slices.DeleteFunc(file.Cluster.Members, func(m api.Endpoint) bool { return m.Name == "node-3" })
	if err := file.Write(path); err != nil {
		u.t.Fatal(err)
	}
	u.run(0, `. $D/env; nodectl operator policy --approvals 2 --wait; nodectl dkek drill --node node-3 --no-wait > id`, "!accept")
	for range 2 {
		u.run(1, "! nodectl approve $(cat id)", "node-3, key ", "not accepted yet", "nodectl cluster accept", "!CLUSTER FILE")
	}
	u.run(1, "! nodectl approve $(cat id) --yes", "nothing was approved", "nodectl cluster accept")
	u.run(1, "nodectl ceremony show $(cat id)", "not accepted yet")
	u.run(0, "nodectl cluster accept --yes", "accepted node-3")
	u.run(1, "nodectl ceremony show $(cat id)", "!not accepted yet")
	u.run(2, "nodectl approve $(cat id) --yes", "approved: 2 of 2")
}
