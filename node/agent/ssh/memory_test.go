package ssh_test

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"iter"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	keyssh "github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// distant is a custodian with one key. While it is away, a list fails after eight seconds.
type distant struct {
	custodian.Custodian
	away, refuses atomic.Bool
	asked         atomic.Int32
}

var distantKey = ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))

func (d *distant) Keys(context.Context, string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		d.asked.Add(1)
		public, err := x509.MarshalPKIXPublicKey(distantKey.Public())
		switch {
		case d.away.Load():
			<-time.After(8 * time.Second)
			err = errors.New("no node answers")
		case d.refuses.Load():
			err = &api.Error{Code: api.CodeForbidden}
		}
		yield(api.Key{Name: "ssh/a", Usage: []api.Verb{api.VerbSign}, Versions: []api.KeyVersion{{Number: 1, State: api.VersionEnabled, Public: public}}}, err)
	}
}

func (d *distant) Sign(_ context.Context, _ string, message []byte, _ crypto.SignerOpts) ([]byte, error) {
	return ed25519.Sign(distantKey, message), nil
}

func TestAListDoesNotWaitForAClusterThatIsAway(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster, config := &distant{}, keyssh.Config{Memory: &keyssh.Memory{}}
		login := func(what string, keys int, within time.Duration) {
			t.Helper()
			connection, closed := context.WithCancel(t.Context())
			defer closed()
			began := time.Now()
			listed, err := keyssh.New(connection, cluster, config).List()
			if took := time.Since(began); len(listed) != keys || (err == nil) != (keys > 0) || took > within {
				t.Errorf("%s: %d keys after %v, %v", what, len(listed), took, err)
			}
		}
		const atOnce = 100 * time.Millisecond
		cluster.away.Store(true)
		login("away from the start", 0, 8*time.Second)
		login("known to be away, without a list", 0, atOnce)
		cluster.away.Store(false)
		virtualtime.Sleep(time.Minute)
		login("back", 1, 0)

		cluster.away.Store(true)
		login("away again", 1, 4*time.Second)
		asked := cluster.asked.Load()
		for range 10 {
			login("known to be away", 1, atOnce)
		}
		if more := cluster.asked.Load() - asked; more != 0 {
			t.Errorf("%d more requests while one was under way", more)
		}
		cluster.away.Store(false)
		public, _ := ssh.NewPublicKey(distantKey.Public())
		if _, err := keyssh.New(t.Context(), cluster, config).Sign(public, []byte("text")); err != nil {
			t.Errorf("sshd, which asks for no list, does not recover: %v", err)
		}

		virtualtime.Sleep(time.Minute)
		cluster.refuses.Store(true)
		login("refused", 0, 0)
		cluster.away.Store(true)
		login("away after a refusal", 0, 8*time.Second)
	})
}
