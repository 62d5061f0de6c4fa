package keys_test

import (
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	agentssh "github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// waiting returns a context under which clients and direct calls of package keys wait for approvals.
func waiting(ctx context.Context) context.Context {
	return keys.WithApproval(client.WithApproval(ctx, client.Approval{Wait: true}), keys.ApprovalOptions{Wait: time.Hour})
}

// after runs the calls, lets meanwhile happen after a time, and returns their errors.
func after(d time.Duration, meanwhile func(), calls ...func() error) []error {
	errs := make([]error, len(calls))
	var running sync.WaitGroup
	for i, call := range calls {
		running.Go(func() { errs[i] = call() })
	}
	time.Sleep(d)
	meanwhile()
	running.Wait()
	return errs
}

// rows is an envelope.Store.
type rows struct{ sync.Map }

func (r *rows) Put(_ context.Context, id [16]byte, wrapped []byte) error {
	r.Store(id, wrapped)
	return nil
}

func (r *rows) Get(_ context.Context, id [16]byte) ([]byte, error) {
	if wrapped, ok := r.Load(id); ok {
		return wrapped.([]byte), nil
	}
	return nil, envelope.ErrNoDataKey
}

func TestNoInnerTimeoutEndsAWaitForApprovals(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, ctx := startKeysFixture(t, nodetest.Options{}), waiting(t.Context())
		f.create("ssh/me", hsm.ECDSAP256)
		f.create("aes", hsm.AES256)
		f.rule("ssh/me", 1)
		f.rule("aes", 1)
		f.settle()
		shown, err := f.leader.Client().KeyShow(ctx, api.KeyQuery{Key: "ssh/me"})
		clustertest.Must(f.t, err)
		raw, err := x509.ParsePKIXPublicKey(shown.Versions[0].Public)
		clustertest.Must(f.t, err)
		public, err := ssh.NewPublicKey(raw)
		clustertest.Must(f.t, err)
		app := clustertest.Dial(f.Cluster, f.app, f.follower)
		var calls []func() error
		for _, custodian := range []custodian.Custodian{custodian.FromClient(app), custodian.FromClient(f.follower.Client())} {
			calls = append(calls, func() error {
				_, err := agentssh.New(ctx, custodian, agentssh.Config{}).Sign(public, []byte("text"))
				return err
			})
		}
		for _, custodian := range []envelope.Custodian{app, f.follower.Node} {
			config := envelope.Config{Custodian: custodian, Key: "aes", Store: &rows{}}
			first, err := envelope.New(config)
			clustertest.Must(f.t, err)
			defer first.Close()
			sealed, err := first.Seal(ctx, []byte("text"), nil)
			clustertest.Must(f.t, err)
			second, err := envelope.New(config)
			clustertest.Must(f.t, err)
			defer second.Close()
			open := func(ctx context.Context) error { _, err := second.Open(ctx, sealed, nil); return err }
			calls = append(calls, func() error { return open(ctx) }, func() error {
				time.Sleep(time.Minute) // others are not held up by the wait, and do not end it
				f.wantCode("a caller that does not wait", open(t.Context()), api.CodeUnapproved)
				short, cancel := context.WithTimeout(ctx, time.Minute)
				defer cancel()
				if err := open(short); !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "ceremony") {
					t.Errorf("a caller that gives up: %v", err)
				}
				return nil
			})
		}
		for i, err := range after(3*time.Minute, f.approveUses, calls...) {
			if err != nil {
				t.Errorf("call %d: %v", i, err)
			}
		}
	})
}

func TestChecksAreRepeatedAfterAWaitForApprovals(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, ctx := startKeysFixture(t, nodetest.Options{}), waiting(t.Context())
		f.rule("k", 1)
		f.settle()
		app, err := clustertest.CallerOf(f.follower.Node, f.app.Public().Fingerprint())
		clustertest.Must(f.t, err)
		signs := func(text string) func() error {
			return func() error {
				_, err := clustertest.UseAs(ctx, f.follower.Node, app, keys.Operation{Key: "k", Verb: node.Sign, Input: digest(text), Hash: crypto.SHA256})
				return err
			}
		}
		until := time.Now().UTC().Add(time.Minute + time.Second).Format("15:04")
		f.must(api.ClientLimit, api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "k", Hours: &api.Hours{From: "00:00", Until: until, Zone: "UTC"}}})
		f.wantCode("after the hours", after(62*time.Second, f.approveUses, signs("late"))[0], api.CodeLimited)

		f.must(api.ClientLimit, api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "k", Count: 1, PerSeconds: 3600}})
		errs := after(time.Second, func() { f.rule("k", 0) }, signs("one"), signs("two"))
		if (errs[0] == nil) == (errs[1] == nil) {
			t.Errorf("without the rule, a rate of one gives %v", errs)
		}
		f.wantCode("over the rate", errors.Join(errs...), api.CodeLimited)
	})
}

func TestASecondRequestOfUsesIsNotTakenForTheFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, ctx := startKeysFixture(t, nodetest.Options{}), t.Context()
		f.rule("k", 1)
		app := clustertest.Dial(f.Cluster, f.app, f.follower)
		request := func(reason string, seconds int64) (c api.Ceremony, err error) {
			q := api.KeyUsesRequest{Key: "k", Verb: api.VerbSign, Count: 2}
			q.Reason, q.ExpiresSeconds = reason, seconds
			_, err = app.Do(ctx, api.KeyUses, q, &c)
			return c, err
		}
		refused := func(reason string, seconds int64, says string) {
			t.Helper()
			if _, err := request(reason, seconds); !errors.Is(err, &api.Error{Code: api.CodeExists}) || !strings.Contains(err.Error(), says) {
				t.Errorf("%s for %d s: %v, want %q", reason, seconds, err, says)
			}
		}
		first, err := request("1.4", 0)
		clustertest.Must(f.t, err)
		f.approveUses()
		if same, err := request("1.4", 0); same.ID != first.ID {
			t.Errorf("the same request: %+v, %v", same, err)
		}
		refused("1.5", 0, "2 of 2 operations")
		refused("1.4", 7200, "2 of 2 operations")
		clustertest.Must(f.t, sign(ctx, app, "k", "one"))
		refused("1.4", 0, "1 of 2 operations")
		clustertest.Must(f.t, sign(ctx, app, "k", "two"))
		if next, err := request("1.5", 0); err != nil || next.State != api.CeremonyOpen {
			t.Errorf("after the last use: %+v, %v", next, err)
		}
	})
}
