// Package nodetest starts clusters in memory. It is for the tests of programs that use keys, embed a node
// or operate a cluster. Its API is stable.
//
// The nodes run in the test's own process, with an in-memory network and in-memory devices. In a
// testing/synctest bubble, elections, failovers and timeouts therefore take no real time:
//
//	synctest.Test(t, func(t *testing.T) {
//		cluster := nodetest.Start(t, 3)
//		key, err := cluster.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256})
//		cluster.Members[0].Crash()
//	})
//
// Members use software devices, unless Options.Plug supplies others. [Begin] bootstraps a
// cluster from nodes that your own program has opened.
//
// The same calls work outside a bubble, where they run in real time.
package nodetest

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

// Options configure the cluster that [StartWith] starts. The zero value selects one operator, one
// required approval and the default policy.
type Options struct {
	Operators int // number of operators; 0 means 1
	Approvals int // number of operators who must approve a ceremony; 0 means 1
	Policy    node.Policy
	// Slots is the number of keys that each software device can hold. Zero selects an ample default.
	Slots int
	// Plug, if set, returns the Opener for the device of the new member with the given index. If
	// Plug or its result is nil, the member uses a software device.
	Plug func(member int) Opener
	// Configure, if set, is called with each new member before its first start. It may change
	// the member's Config.
	Configure func(*Member)
	// Blank skips the creation of the DKEK.
	Blank bool
	// RebuiltFrom is passed to [WithRebuiltFrom]. It requires Blank, since a rebuild imports its DKEK.
	RebuiltFrom []dkek.ClusterID
	// Hosted embeds each member in a [Host], whose Raft log the member then uses. Setting the
	// environment variable KEYCUSTODIAN_TEST_HOSTED enables this option for every cluster.
	Hosted bool
	// Transit opens the Transit port of each member: see [Member.TransitURL] and [Cluster.TransitClient].
	Transit bool
	// Dir, if set, is the directory that stores the members' data directories (node-0, node-1 and so
	// on) and device files. Otherwise they are in memory. In a synctest bubble, disk access does not
	// advance the clock.
	Dir string
	// Now, if set, returns the current time of the member with the given index.
	Now func(member int) time.Time
	// Logger, if set, receives the members' log messages, with the member's name in the attribute
	// "member". Otherwise the messages are discarded.
	Logger *slog.Logger
}

// Cluster is a cluster under test. Its members are closed when the test ends, unless it was
// created by [Begin]. Its methods report errors by failing the test.
type Cluster struct {
	T         testing.TB
	Network   *transport.Memory
	Operators []*Operator
	Members   []*Member
	options   Options
	clients   int // the number of clients that Client made

	roots *x509.CertPool // has the certificates of the Transit ports

	reopened sync.Map // maps a *Member to the *node.Node that Refresh has yet to assign to it
}

// Operator is the name and private signing key of a test operator.
type Operator struct {
	Name string
	Key  ed25519.PrivateKey
}

// Public returns the operator's name and public key in the form that the cluster stores.
func (o *Operator) Public() fsm.Operator {
	public, err := x509.MarshalPKIXPublicKey(o.Key.Public())
	if err != nil {
		panic(err) // an Ed25519 key always encodes
	}
	return fsm.Operator{Name: o.Name, Public: public}
}

// NewOperator returns an operator with a newly generated key.
func NewOperator(name string) *Operator {
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		panic(err) // crypto/rand does not fail
	}
	return &Operator{Name: name, Key: key}
}

// Start starts a cluster of n members with software devices and a proven DKEK (device key
// encryption key).
func Start(t testing.TB, n int) *Cluster { return StartWith(t, n, Options{}) }

// WithRebuiltFrom returns a context under which [node.Node.Init] creates a cluster as an earlier release stored it
// during a rebuild of the given clusters, newest first.
func WithRebuiltFrom(ctx context.Context, clusters ...dkek.ClusterID) context.Context {
	return local.WithRebuiltFromForTest(ctx, clusters)
}

// StartWith is like [Start], but accepts options.
func StartWith(t testing.TB, n int, options Options) *Cluster {
	t.Helper()
	options.Hosted = options.Hosted || os.Getenv("KEYCUSTODIAN_TEST_HOSTED") != ""
	c := &Cluster{T: t, Network: transport.NewMemory(), options: options, roots: x509.NewCertPool()}
	for i := range max(options.Operators, 1) {
		c.Operators = append(c.Operators, NewOperator(fmt.Sprintf("operator-%d", i)))
	}
	t.Cleanup(c.stop)
	first := c.NewMember()
	first.Start()
	init := node.InitOptions{
		Name: "test", Approvals: max(options.Approvals, 1),
		Policy: options.Policy, NoDualControl: !options.Policy.DualControl,
	}
	for _, o := range c.Operators {
		init.Operators = append(init.Operators, o.Public())
	}
	if _, err := first.Init(WithRebuiltFrom(t.Context(), options.RebuiltFrom...), init); err != nil {
		t.Fatalf("init: %v", err)
	}
	for range n - 1 {
		c.Add()
	}
	if !options.Blank {
		c.CreateDKEK()
	}
	return c
}

func (c *Cluster) stop() {
	for _, m := range c.Members {
		if m.Node != nil {
			m.Close()
		}
	}
	if virtualtime.InUse() {
		// memberlist's probes end only by their own timeouts, and the clock of a bubble
		// stops with the test.
		time.Sleep(time.Minute)
	}
}

// Add starts a new member, joins it to the cluster, and waits until it is a voter.
func (c *Cluster) Add() *Member {
	c.T.Helper()
	m := c.NewMember()
	m.Start()
	token := c.Token()
	if err := m.Join(c.T.Context(), token); err != nil {
		c.T.Fatalf("join: %v", err)
	}
	c.Eventually(m.Name+" votes", func() bool {
		row, ok := m.View().Member(m.ID())
		return ok && row.Voter
	})
	return m
}

// Token creates a join token on behalf of the first operator. The token expires after an hour,
// and contains the digest of the operator set in the leader's state.
func (c *Cluster) Token() *api.JoinToken {
	c.T.Helper()
	leader := c.Leader()
	cluster, _ := leader.View().Cluster()
	token := &api.JoinToken{
		Cluster: leader.Cluster(), Address: leader.Addr(), Fingerprint: leader.Fingerprint(),
		Govern: cluster.Operators.Number, Operators: cluster.Operators.Digest(),
	}
	rand.Read(token.Secret[:])
	fingerprint, err := transport.JoinTokenFingerprint(token.Secret[:])
	if err != nil {
		c.T.Fatal(err)
	}
	body := &fsm.TokenCreate{
		Fingerprint: dkek.Fingerprint(fingerprint), Name: "test",
		Expires: leader.Now().Add(time.Hour).UnixMilli(),
	}
	if err := leader.ProposeAs(c.T.Context(), c.Operators[0].Public().Fingerprint(), body); err != nil {
		c.T.Fatalf("token: %v", err)
	}
	return token
}

// Leader waits until a running member is the leader, and returns that member.
func (c *Cluster) Leader() *Member {
	c.T.Helper()
	var leader *Member
	c.Eventually("there is a leader", func() bool {
		i := slices.IndexFunc(c.Members, func(m *Member) bool { return m.Node != nil && m.Leads() })
		if i >= 0 {
			leader = c.Members[i]
		}
		return i >= 0
	})
	return leader
}

// Follower returns a running member other than the leader. It fails the test if there is none.
func (c *Cluster) Follower() *Member {
	c.T.Helper()
	leader := c.Leader()
	for _, m := range c.Members {
		if m.Node != nil && m != leader {
			return m
		}
	}
	c.T.Fatal("there is no follower")
	return nil
}

// Eventually polls until condition returns true. On timeout it fails the test with a message that
// includes what. The timeout is one minute in a synctest bubble, and five minutes outside one,
// where the machine may be busy. It calls [Cluster.Refresh] before each poll.
func (c *Cluster) Eventually(what string, condition func() bool) {
	c.T.Helper()
	limit := time.Minute
	if !virtualtime.InUse() {
		limit *= 5
	}
	deadline := time.Now().Add(limit)
	for c.Refresh(); !condition(); c.Refresh() {
		if time.Now().After(deadline) {
			c.T.Fatalf("not within %v: %s", limit, what)
		}
		virtualtime.Sleep(20 * time.Millisecond)
	}
}

// Approve calls [Operator.Approve] for each of the first k operators.
func (c *Cluster) Approve(id fsm.CeremonyID, k int) {
	c.T.Helper()
	for _, o := range c.Operators[:k] {
		if err := o.Approve(c.T.Context(), c.Leader().Node, id); err != nil {
			c.T.Fatalf("approve: %v", err)
		}
	}
}

// Approve fetches a ceremony request from n, signs its exact bytes without reviewing them, and
// submits the approval.
func (o *Operator) Approve(ctx context.Context, n *node.Node, id fsm.CeremonyID) error {
	ceremony, err := n.Ceremony(ctx, id)
	if err != nil {
		return err
	}
	signature, err := fsm.SignMessage(o.Key, fsm.DomainApproval, ceremony.Open)
	if err != nil {
		return err
	}
	return n.Approve(ctx, id, fsm.Approval{Operator: o.Public().Fingerprint(), Signature: signature})
}

// CreateDKEK opens and approves the ceremony that creates the DKEK, and waits until it succeeds.
func (c *Cluster) CreateDKEK() {
	c.T.Helper()
	opened, err := c.Leader().OpenCreate(c.T.Context(), node.CeremonyOptions{})
	if err != nil {
		c.T.Fatalf("open create: %v", err)
	}
	c.Approve(opened.ID, max(c.options.Approvals, 1))
	c.Done(opened.ID)
}

// Done waits until a running member sees that the ceremony has finished. It fails the test unless
// the ceremony succeeded.
func (c *Cluster) Done(id fsm.CeremonyID) {
	c.T.Helper()
	var last *fsm.Ceremony
	c.Eventually("ceremony "+id.String()+" ends", func() bool {
		for _, m := range c.Members {
			if m.Node == nil {
				continue
			}
			if row, ok := m.View().Ceremony(id); ok && row.Outcome != fsm.OutcomeOpen {
				last = row
				return true
			}
		}
		return false
	})
	if last.Outcome != fsm.OutcomeSuccess {
		c.T.Fatalf("ceremony %s %s: %s: %s", last.Kind, id, last.Outcome, last.Detail)
	}
}
