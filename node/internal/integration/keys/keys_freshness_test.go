package keys_test

import (
	"crypto"
	"crypto/ed25519"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A member that starts alone has no state of its cluster until it reaches a majority. It
// reports that, and recommends neither a join nor a deal.
func TestAMemberThatStartsAloneSaysSo(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		key := f.Create(f.Leader(), "k", hsm.Ed25519)
		f.CrashAll()
		alone := f.Members[0]
		clustertest.ForgetCommits(alone)
		alone.Start()
		use := keys.Operation{Key: "k", Verb: fsm.Sign, Input: []byte("text")}
		_, used := clustertest.Use(t.Context(), alone.Node, use)
		_, created := alone.CreateKey(t.Context(), node.KeySpec{Name: "k2", Type: hsm.Ed25519})
		for what, err := range map[string]error{"use": used, "create": created} {
			if !errors.Is(err, node.ErrNoLeader) || errors.Is(err, node.ErrNoCluster) {
				t.Errorf("%s: %v", what, err)
			}
		}
		health := clustertest.Decode[api.Health](t, clustertest.NewBrowser(t, f.Cluster, nil).Get(alone, "/health/state"))
		if health.Ready || !strings.Contains(health.Missing, "majority") {
			t.Errorf("%+v", health)
		}
		f.Members[1].Start()
		f.Leader()
		answer, err := clustertest.Use(t.Context(), alone.Node, use)
		if err != nil || !ed25519.Verify(key.Public().(ed25519.PublicKey), use.Input, answer.Output) {
			t.Errorf("with a majority: %v", err)
		}
	})
}

// A closed node refuses requests with the error for a closed node. The keys that it
// returned do so too.
func TestAClosedNodeUsesNoKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		key := f.Create(f.Leader(), "k", hsm.Ed25519)
		n := f.Members[0].Node
		f.Members[0].Close()
		_, signed := key.Sign(nil, []byte("text"), crypto.Hash(0))
		_, signedContext := key.WithContext(t.Context()).Sign(nil, []byte("text"), crypto.Hash(0))
		_, found := n.Key(t.Context(), "k")
		_, created := n.CreateKey(t.Context(), node.KeySpec{Name: "k2", Type: hsm.Ed25519})
		_, random := n.Client().Random(t.Context(), 8)
		for what, err := range map[string]error{"sign": signed, "sign with a context": signedContext, "key": found, "create": created, "random": random} {
			if !errors.Is(err, node.ErrClosed) {
				t.Errorf("%s: %v", what, err)
			}
		}
	})
}

// The time that a machine was asleep counts for the age of its state, although the
// monotonic clock stops: a client that was removed meanwhile must not be served.
func TestTimeAsleepCountsForTheAgeOfTheState(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var slept atomic.Int64
		f := clustertest.Start(t, 3, nodetest.Options{Now: func(member int) time.Time {
			if member == 0 {
				return time.Now().Add(time.Duration(slept.Load()))
			}
			return time.Now()
		}})
		f.Create(f.Leader(), "k", hsm.Ed25519)
		sleeper := f.Members[0]
		use := func() error {
			_, err := clustertest.Use(t.Context(), sleeper.Node, keys.Operation{Key: "k", Verb: fsm.Sign, Input: []byte("text")})
			return err
		}
		f.Eventually("it uses the key", func() bool { return use() == nil })
		f.Network.Isolate(sleeper.Host)
		virtualtime.Sleep(time.Minute)
		if err := use(); err != nil {
			t.Errorf("cut off for a minute: %v", err)
		}
		slept.Store(int64(48 * time.Hour))
		if err := use(); !errors.Is(err, node.ErrStale) {
			t.Errorf("after two days asleep, cut off: %v", err)
		}
		f.Network.HealAll()
		f.Eventually("it uses the key, with a majority", func() bool { return use() == nil })
	})
}
