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

// fixture is a cluster of three with the key k and the client app.
type fixture struct {
	*nodetest.Cluster
	t                *testing.T
	app              *nodetest.Operator
	leader, follower *nodetest.Member
	operator         *client.Client // asks the leader
}

func start(t *testing.T, options nodetest.Options) *fixture {
	l := &fixture{Cluster: nodetest.StartWith(t, 3, options), t: t, app: nodetest.NewOperator("app")}
	l.leader, l.follower = l.Leader(), l.Follower()
	l.operator = clustertest.Dial(l.Cluster, l.Operators[0], l.leader)
	l.create("k", hsm.ECDSAP256)
	l.add(l.app, "")
	return l
}

// must asks the leader as an operator.
func (l *fixture) must(route string, request any) {
	l.t.Helper()
	_, err := l.operator.Do(l.t.Context(), route, request, nil)
	clustertest.Must(l.t, err)
}

func (l *fixture) create(name string, keyType hsm.KeyType) {
	l.t.Helper()
	_, err := l.leader.CreateKey(l.t.Context(), node.KeySpec{Name: name, Type: keyType})
	clustertest.Must(l.t, err)
}

func (l *fixture) add(who *nodetest.Operator, prefix string) {
	l.t.Helper()
	l.must(api.ClientAdd, api.ClientAddRequest{Name: who.Name, Public: who.Public().Public, Role: api.User, Prefixes: []string{prefix}, Verbs: api.Verbs()})
}

func (l *fixture) rule(key string, approvals int) {
	l.t.Helper()
	opened, err := l.leader.OpenKeyRule(l.t.Context(), key, approvals, nil, node.CeremonyOptions{})
	clustertest.Must(l.t, err)
	l.Approve(opened.ID, 1)
	l.Done(opened.ID)
}

// approveUses approves all uses that wait.
func (l *fixture) approveUses() {
	l.t.Helper()
	for c := range l.leader.View().Ceremonies() {
		if c.Kind == fsm.CeremonyKeyUse && c.Outcome == fsm.OutcomeOpen && c.Approved == 0 {
			l.Approve(c.ID, 1)
		}
	}
}

// cutOff leaves a member only its clients.
func (l *fixture) cutOff(member *nodetest.Member) {
	for _, m := range l.Members {
		if m != member {
			l.Network.Partition(m.Host, member.Host)
		}
	}
}

// settle lets all members that are reached catch up.
func (l *fixture) settle() { time.Sleep(2 * time.Second) }

func (l *fixture) wantCode(what string, err error, code api.Code) {
	l.t.Helper()
	if err != nil && !errors.As(err, new(*api.Error)) {
		err = l.leader.Explain(err)
	}
	if !errors.Is(err, &api.Error{Code: code}) {
		l.t.Errorf("%s: %v, want the code %s", what, err, code)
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
