package keys_test

import (
	"context"
	"crypto/sha256"
	"errors"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// keysFixture is a cluster of three with the key k and the client app.
type keysFixture struct {
	*nodetest.Cluster
	t                *testing.T
	app              *nodetest.Operator
	leader, follower *nodetest.Member
	operator         *client.Client // asks the leader
}

func startKeysFixture(t *testing.T, options nodetest.Options) *keysFixture {
	f := &keysFixture{Cluster: nodetest.StartWith(t, 3, options), t: t, app: nodetest.NewOperator("app")}
	f.leader, f.follower = f.Leader(), f.Follower()
	f.operator = clustertest.Dial(f.Cluster, f.Operators[0], f.leader)
	f.create("k", hsm.ECDSAP256)
	f.add(f.app, "")
	return f
}

// must asks the leader as an operator.
func (f *keysFixture) must(route string, request any) {
	f.t.Helper()
	_, err := f.operator.Do(f.t.Context(), route, request, nil)
	clustertest.Must(f.t, err)
}

func (f *keysFixture) create(name string, keyType hsm.KeyType) {
	f.t.Helper()
	_, err := f.leader.CreateKey(f.t.Context(), node.KeySpec{Name: name, Type: keyType})
	clustertest.Must(f.t, err)
}

func (f *keysFixture) add(who *nodetest.Operator, prefix string) {
	f.t.Helper()
	f.must(api.ClientAdd, api.ClientAddRequest{Name: who.Name, Public: who.Public().Public, Role: api.User, Prefixes: []string{prefix}, Verbs: api.Verbs()})
}

func (f *keysFixture) rule(key string, approvals int) {
	f.t.Helper()
	opened, err := clustertest.OpenKeyRule(f.t.Context(), f.leader.Node, key, approvals, nil, node.CeremonyOptions{})
	clustertest.Must(f.t, err)
	f.Approve(opened.ID, 1)
	f.Done(opened.ID)
}

// approveUses approves all uses that wait.
func (f *keysFixture) approveUses() {
	f.t.Helper()
	for c := range f.leader.View().Ceremonies() {
		if c.Kind == fsm.CeremonyKeyUse && c.Outcome == fsm.OutcomeOpen && c.Approved == 0 {
			f.Approve(c.ID, 1)
		}
	}
}

// cutOff leaves a member only its clients.
func (f *keysFixture) cutOff(member *nodetest.Member) {
	for _, m := range f.Members {
		if m != member {
			f.Network.Partition(m.Host, member.Host)
		}
	}
}

// settle lets all members that are reached catch up.
func (f *keysFixture) settle() { time.Sleep(2 * time.Second) }

func (f *keysFixture) wantCode(what string, err error, code api.Code) {
	f.t.Helper()
	if err != nil && !errors.As(err, new(*api.Error)) {
		err = clustertest.APIOf(f.leader.Node).ToAPIError(err)
	}
	if !errors.Is(err, &api.Error{Code: code}) {
		f.t.Errorf("%s: %v, want the code %s", what, err, code)
	}
}

func digest(text string) []byte {
	sum := sha256.Sum256([]byte(text))
	return sum[:]
}

func sign(ctx context.Context, c *client.Client, key, text string) error {
	return do(ctx, c, api.KeySign, api.SignRequest{Key: key, Hash: "sha256", Inputs: [][]byte{digest(text)}})
}

func do(ctx context.Context, c *client.Client, route string, request any) error {
	_, err := c.Do(ctx, route, request, nil)
	return err
}
