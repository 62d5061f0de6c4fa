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
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// lab is a cluster of three with the key k and the client app.
type lab struct {
	*nodetest.Cluster
	t                *testing.T
	app              *nodetest.Operator
	leader, follower *nodetest.Member
	operator         *client.Client // asks the leader
}

func start(t *testing.T, options nodetest.Options) *lab {
	l := &lab{Cluster: nodetest.StartWith(t, 3, options), t: t, app: nodetest.NewOperator("app")}
	l.leader, l.follower = l.Leader(), l.Follower()
	l.operator = l.dial(l.Operators[0], l.leader)
	l.create("k", hsm.ECDSAP256)
	l.add(l.app, "")
	return l
}

func (l *lab) dial(who *nodetest.Operator, members ...*nodetest.Member) *client.Client {
	config := client.Config{Key: who.Key, Dial: l.Network.Host("127.0.2.1").Dial}
	for _, m := range members {
		config.Addresses, config.Members = append(config.Addresses, m.Addr()), append(config.Members, m.Fingerprint().String())
	}
	c, err := client.New(config)
	l.check(err)
	l.t.Cleanup(c.Close)
	return c
}

func (l *lab) check(err error) {
	l.t.Helper()
	if err != nil {
		l.t.Fatal(err)
	}
}

// must asks the leader as an operator.
func (l *lab) must(route string, request any) {
	l.t.Helper()
	_, err := l.operator.Do(l.t.Context(), route, request, nil)
	l.check(err)
}

func (l *lab) create(name string, keyType hsm.KeyType) {
	l.t.Helper()
	_, err := l.leader.CreateKey(l.t.Context(), node.KeySpec{Name: name, Type: keyType})
	l.check(err)
}

func (l *lab) add(who *nodetest.Operator, prefix string) {
	l.t.Helper()
	l.must(api.ClientAdd, api.ClientAddRequest{Name: who.Name, Public: who.Public().Public, Role: api.User, Prefixes: []string{prefix}, Verbs: api.Verbs()})
}

func (l *lab) rule(key string, approvals int) {
	l.t.Helper()
	opened, err := l.leader.OpenKeyRule(l.t.Context(), key, approvals, nil, node.CeremonyOptions{})
	l.check(err)
	l.Approve(opened.ID, 1)
	l.Done(opened.ID)
}

// approveUses approves all uses that wait.
func (l *lab) approveUses() {
	l.t.Helper()
	for c := range l.leader.View().Ceremonies() {
		if c.Kind == fsm.CeremonyKeyUse && c.Outcome == fsm.OutcomeOpen && c.Approved == 0 {
			l.Approve(c.ID, 1)
		}
	}
}

// cutOff leaves a member only its clients.
func (l *lab) cutOff(member *nodetest.Member) {
	for _, m := range l.Members {
		if m != member {
			l.Network.Partition(m.Host, member.Host)
		}
	}
}

// settle lets all members that are reached catch up.
func (l *lab) settle() { time.Sleep(2 * time.Second) }

func (l *lab) wantCode(what string, err error, code api.Code) {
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
