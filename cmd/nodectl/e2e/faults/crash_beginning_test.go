//go:build faults

package faults

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes die while they form a cluster.
func TestCrashInTheBeginning(t *testing.T) {
	t.Parallel()
	newCrashes(proctest.StartNodes(t, 3)).run(t, beginningRows())
}

func beginningRows() []crashRow {
	return []crashRow{
		{"24", crashInInit},
		{"25", crashInJoin},
		{"1", crashAfterPrepare},
		{"3a", crashOfATypedShare},
		{"11 create", crashWithDeviceReady},
		{"12 create", crashOfTheLeaderAfterProof},
	}
}

func crashInInit(t *testing.T, c *crashes) {
	n := c.Nodes[0]
	n.DieAt("after write identity")
	if code, _, _ := c.TryRoute(n, "init", "--operator", c.Path("alice.person")); code == 0 {
		t.Error("it answered")
	}
	n.AwaitDeath()
	if !n.HasFile("identity") || !n.HasFile("pins") || n.HasFile("raft") {
		t.Error("it died too early or too late")
	}
	n.Start()
	n.AwaitUnsealed()
	c.Nodectl(nil, "person", "new", "mallory", "--dir", c.Dir, "--no-passphrase")
	if code, _, _ := c.TryRoute(n, "init", "--operator", c.Path("mallory.person"), "--out", c.Path("mallory.json")); code == 0 {
		t.Error("another operator's init goes on")
	}
	c.Init(n)
}

func crashInJoin(t *testing.T, c *crashes) {
	n := c.Nodes[1]
	c.NewToken()
	n.DieAt("after write identity")
	if code, _, _ := c.TryRoute(n, "join", c.Path("token")); code == 0 {
		t.Error("it answered")
	}
	n.AwaitDeath()
	if !n.HasFile("identity") || !n.HasFile("pins") || n.HasFile("raft") {
		t.Error("it died too early or too late")
	}
	if members := c.status(c.Nodes[0]).Members; len(members) != 2 ||
		!slices.ContainsFunc(members, func(m api.Member) bool { return m.Name == n.Name && m.Suffrage != "voter" }) {
		t.Errorf("members: %+v", members)
	}
	n.Start()
	c.Join(c.Nodes[2])
	c.AwaitVoters()
}

// The recipient is killed while the opener is between its entry and the ceremony request.
func crashAfterPrepare(t *testing.T, c *crashes) {
	opener := c.follower()
	victim := c.others(opener)[0]
	opener.SignalAt(1, syscall.SIGSTOP, "prepared")
	asked := make(chan error, 1)
	request, err := http.NewRequest(http.MethodPost, "https://"+opener.Addr+"/v1/dkek/create", strings.NewReader("{}"))
	if err != nil {
		t.Fatal(err)
	}
	request.Header.Set("Content-Type", api.TypeJSON)
	request.Header.Set(api.HeaderRequest, strings.Repeat("1", 32))
	patient := c.patientClient()
	go func() {
		answer, err := patient.Do(request)
		if err == nil {
			err = errors.Join(errors.New(answer.Status), answer.Body.Close())
		}
		asked <- err
	}()
	c.Eventually("the opener has all entries", func(context.Context) error {
		if _, err := os.Stat(opener.FailpointFile()); !errors.Is(err, os.ErrNotExist) {
			return errors.New("not yet")
		}
		return nil
	})
	victim.Kill()
	victim.Start()
	victim.AwaitHealth(func(h api.Health) bool { return h.Quorum })
	opener.Resume()
	t.Log("the opener was told:", <-asked)
	c.Eventually("the ceremony is lost", func(ctx context.Context) error {
		var list api.Ceremonies
		_, err := c.Client(c.others(opener)...).Do(ctx, api.CeremonyList, api.CeremonyListQuery{}, &list)
		if err != nil || len(list.Ceremonies) != 1 || list.Ceremonies[0].Outcome != "lost" || len(list.Ceremonies[0].Approvals) > 0 {
			return fmt.Errorf("%+v, %v", list.Ceremonies, err)
		}
		return nil
	})
}

// patientClient returns a client with alice's key that waits for a stopped node. Package client gives up
// after some seconds, and the node then drops the request.
func (c *crashes) patientClient() *http.Client {
	c.T.Helper()
	template := &x509.Certificate{}
	own, err := x509.CreateCertificate(rand.Reader, template, template, c.Key.Public(), c.Key)
	if err != nil {
		c.T.Fatal(err)
	}
	config := &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{{Certificate: [][]byte{own}, PrivateKey: c.Key}}}
	return &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}, Timeout: proctest.SettleTime}
}

// The share that was typed in is only in the memory of the process that dies.
func crashOfATypedShare(t *testing.T, c *crashes) {
	victim := c.follower()
	victim.DieAt("dealt")
	share := secret.Random(dkek.Size)
	id := strings.TrimSpace(c.Route(nil, "import", "--no-wait", "--at", victim.Name, "--kcv", dkek.KCVOf(share).String(),
		at(c.others(victim)...)))
	c.enters(victim, api.SecretShares, new(api.Ceremony), share)
	victim.AwaitDeath()
	victim.Start()
	c.ends(id, "lost")
	if count := c.audit(victim, "dealing", id); count != 0 {
		t.Errorf("%d dealings are recorded", count)
	}
}

// openCreate opens the ceremony that generates the DKEK, at a node other than victim, and returns its ID.
func (c *crashes) openCreate(victim *proctest.Node) string {
	c.T.Helper()
	c.Leader() // the node that was killed last may have led
	return strings.TrimSpace(c.Route(nil, "create", "--no-wait", at(c.others(victim)...), "--reason", "a row of the table"))
}

func crashWithDeviceReady(t *testing.T, c *crashes) {
	victim := c.follower()
	victim.DieAt("device ready")
	id := c.openCreate(victim)
	victim.AwaitDeath()
	if status := deviceDKEK(victim); status.Shares == 0 || status.Missing != 0 {
		t.Errorf("the device: %+v", status)
	}
	victim.Start()
	c.ends(id, "lost")
}

func crashOfTheLeaderAfterProof(t *testing.T, c *crashes) {
	victim := c.Leader()
	victim.DieAt("proof committed")
	id := c.openCreate(victim)
	victim.AwaitDeath()
	victim.Start()
	c.ends(id, "success")
	c.AwaitReady()
	for i, n := range c.Nodes {
		c.create(n, fmt.Sprintf("first/%d", i), byte(i+1))
	}
}
