// Package agenttest runs a released agent against a node of the current build, so that a test can send the same
// calls to the released and the current agent and compare the responses. Start with [ForEachRelease]. Only tests
// import it.
package agenttest

import (
	"bufio"
	"crypto/x509"
	"encoding/pem"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Released is a running agent of a release, with its cluster.
type Released struct {
	Release   releasetest.Release
	Sockets   string          // the folder with the agent's sockets
	Cluster   string          // the cluster's ID
	Custodian agent.Custodian // the agent's client in this build, with all rights
	t         *testing.T
}

// ForEachRelease runs a subtest with the agent of each release that has one. The test adds what differs to the
// tally, which is then checked against the allowed differences of the subject.
func ForEachRelease(t *testing.T, subject string, test func(*testing.T, *Released, Tally)) {
	releasetest.Each(t, func(t *testing.T, release releasetest.Release) {
		if !release.Has(t, "node/agent") {
			return
		}
		tally := Tally{}
		test(t, start(t, release), tally)
		tally.check(release.Differences(t, subject))
	})
}

// KeyTypes returns the types that a software device can make.
func KeyTypes() (types []keytype.Type) {
	for _, t := range keytype.All() {
		if !t.Generic {
			types = append(types, t)
		}
	}
	return types
}

// Create makes a key for all that its type can do.
func (r *Released) Create(name string, t keytype.Type) api.Key {
	r.t.Helper()
	spec := api.KeyCreateRequest{Name: name, Type: t.Name, Legacy: t.Legacy}
	if t.Family == keytype.EC {
		spec.Usage = []api.Verb{api.VerbSign, api.VerbVerify, api.VerbDerive}
	}
	key, err := r.Custodian.CreateKey(r.t.Context(), spec)
	Must(r.t, err)
	return key
}

// Must ends the test if there is an error.
func Must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func start(t *testing.T, release releasetest.Release) *Released {
	nodectl := release.Nodectl(t)
	home, err := os.MkdirTemp("", "agent") // the path of t.TempDir can be too long for a socket
	Must(t, err)
	t.Cleanup(func() { os.RemoveAll(home) })
	r := &Released{Release: release, Sockets: filepath.Join(home, "sockets"), t: t}
	r.startCluster(home)

	process := exec.CommandContext(t.Context(), nodectl,
		"--cluster", "cluster.json", "--key", "app.pem", "agent", "--dir", r.Sockets)
	var log strings.Builder
	process.Dir, process.Env, process.Stderr = home, []string{"HOME=" + home}, &log
	out, err := process.StdoutPipe()
	Must(t, err)
	Must(t, process.Start())
	if !bufio.NewScanner(out).Scan() { // it prints its variables when the sockets are open
		err := process.Wait()
		t.Fatalf("the agent has ended: %v\n%s", err, &log)
	}
	t.Cleanup(func() { process.Wait() })
	return r
}

// startCluster starts one node on loopback, and writes the files of a client.
func (r *Released) startCluster(home string) {
	t := r.t
	free, err := net.Listen("tcp", "127.0.0.1:0")
	Must(t, err)
	cluster := nodetest.StartWith(t, 1, nodetest.Options{
		Policy: node.Policy{Legacy: []hsm.KeyType{hsm.RSA1024}},
		Configure: func(m *nodetest.Member) {
			m.Config.Network, m.Config.Listen = nil, free.Addr().String()
			free.Close()
		},
	})
	m, app := cluster.Leader(), nodetest.NewOperator("app")
	r.Cluster = m.Cluster().String()
	file := client.ClusterFile{Format: client.ClusterFormat, Cluster: api.Cluster{
		ID: r.Cluster, Incarnation: 1, Members: []api.Endpoint{{
			ID: m.ID().String(), Name: m.Name, Address: m.Addr(), Fingerprint: m.Fingerprint().String(),
		}},
	}}
	connect := func(who *nodetest.Operator) *client.Client {
		c, err := client.New(file.Config(who.Key))
		Must(t, err)
		t.Cleanup(c.Close)
		return c
	}
	rights := api.ClientAddRequest{
		Name: app.Name, Public: app.Public().Public, Role: api.User, Prefixes: []string{""}, Verbs: api.Verbs(),
	}
	_, err = connect(cluster.Operators[0]).Do(t.Context(), api.ClientAdd, rights, nil)
	Must(t, err)
	r.Custodian = agent.FromClient(connect(app))

	key, err := x509.MarshalPKCS8PrivateKey(app.Key)
	Must(t, err)
	Must(t, os.WriteFile(filepath.Join(home, "app.pem"),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), 0o600))
	Must(t, file.Write(filepath.Join(home, "cluster.json")))
}
