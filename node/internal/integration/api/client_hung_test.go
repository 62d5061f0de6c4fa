package api_test

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node/agent/kms"
	keyssh "github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

// promptly is the time within which a call completes if it waits for no node.
const promptly = 50 * time.Millisecond

// A hungCaller is one kind of call, and the time within which it must succeed after a node hangs.
type hungCaller struct {
	name     string
	operator bool // the call uses an operator's key instead of a client's
	within   time.Duration
	prepare  func(*testing.T, *client.Client) func() error
}

func repeatable(call func(context.Context, *client.Client) error) func(*testing.T, *client.Client) func() error {
	return func(t *testing.T, c *client.Client) func() error {
		return func() error { return call(t.Context(), c) }
	}
}

func showKey(ctx context.Context, c *client.Client) error {
	_, err := c.KeyShow(ctx, api.KeyQuery{Key: "app/ec"})
	return err
}

// serveOnce passes a request to handler, and returns an error unless the response contains want.
func serveOnce(handler http.Handler, r *http.Request, want string) error {
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, r)
	if !strings.Contains(w.Body.String(), want) {
		return fmt.Errorf("the response is %d %q", w.Code, w.Body)
	}
	return nil
}

var hungCallers = []hungCaller{
	{"lookup", false, 3 * time.Second, repeatable(showKey)},
	{"operator's lookup", true, 3 * time.Second, repeatable(showKey)},
	// The PKCS #11 module makes these two calls.
	{"list and signature", false, 3 * time.Second, repeatable(func(ctx context.Context, c *client.Client) error {
		custodian := custodian.FromClient(c)
		for _, err := range custodian.Keys(ctx, "") {
			if err != nil {
				return err
			}
		}
		_, err := custodian.Sign(ctx, "app/ec", make([]byte, sha256.Size), crypto.SHA256)
		return err
	})},
	{"key operation", false, 3 * time.Second, repeatable(func(ctx context.Context, c *client.Client) error {
		_, err := c.Do(ctx, api.KeySign, api.SignRequest{Key: "app/ec", Hash: "sha256", Inputs: [][]byte{make([]byte, sha256.Size)}}, nil)
		return err
	})},
	{"change", true, 10 * time.Second, repeatable(func(ctx context.Context, c *client.Client) error {
		_, err := c.KeyLabels(ctx, api.KeyLabelsRequest{Key: "app/ec", Labels: map[string]string{"a": rand.Text()}})
		return err
	})},
	{"creation", false, 10 * time.Second, repeatable(func(ctx context.Context, c *client.Client) error {
		_, err := c.CreateKey(ctx, api.KeyCreateRequest{Name: "new/" + strings.ToLower(rand.Text()), Type: "aes-256"})
		return err
	})},
	{"download", true, 10 * time.Second, repeatable(func(ctx context.Context, c *client.Client) error {
		return c.ClusterBackup(ctx, readToEnd)
	})},
	{"agent's Transit", false, 3 * time.Second, func(_ *testing.T, c *client.Client) func() error {
		handler := transit.New(transit.Config{Custodian: custodian.FromClient(c)})
		return func() error {
			r := httptest.NewRequest("POST", "http://localhost/v1/app/sign/ec", strings.NewReader(`{"input":"YQ=="}`))
			return serveOnce(handler, r, "vault:v1:")
		}
	}},
	{"ssh-agent", false, 3 * time.Second, func(t *testing.T, c *client.Client) func() error {
		return func() error {
			sshAgent := keyssh.New(t.Context(), custodian.FromClient(c), keyssh.Config{Prefix: "app/"})
			keys, err := sshAgent.List()
			if err != nil || len(keys) == 0 {
				return fmt.Errorf("listed %d keys: %v", len(keys), err)
			}
			_, err = sshAgent.Sign(keys[0], []byte("text"))
			return err
		}
	}},
	{"KMS Status", false, 10 * time.Second, func(t *testing.T, c *client.Client) func() error {
		server, err := kms.New(custodian.FromClient(c), kms.Config{Key: "app/aes"})
		clustertest.Must(t, err)
		return func() (err error) {
			for range 3 { // kube-apiserver repeats the call
				r := httptest.NewRequest("POST", "/v2.KeyManagementService/Status", strings.NewReader("\x00\x00\x00\x00\x00"))
				r.ProtoMajor = 2
				r.Header.Set("Content-Type", "application/grpc")
				if err = serveOnce(server.Handler, r, "\x02ok"); err == nil {
					break
				}
			}
			return err
		}
	}},
}

func startWithKeys(t *testing.T, options nodetest.Options) *clustertest.Fixture {
	f := clustertest.Start(t, 3, options)
	f.Create(f.Leader(), "app/ec", hsm.ECDSAP256)
	f.Create(f.Leader(), "app/aes", hsm.AES256)
	return f
}

func TestCallersLeaveAHungNode(t *testing.T) {
	testtier.Long(t)
	for _, test := range []struct {
		name                  string
		leader, hungPreferred bool
	}{
		{"preferred leader", true, true},
		{"preferred follower", false, true},
		{"other leader", true, false},
		{"other follower", false, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := startWithKeys(t, nodetest.Options{})
				app := nodetest.NewOperator("app")
				clustertest.Call(f.Cluster, f.Leader(), api.ClientAdd, api.ClientAddRequest{Name: "app",
					Public: app.Public().Public, Role: api.User, Prefixes: []string{""}, Verbs: api.Verbs()}, nil)
				for _, caller := range hungCallers {
					hung := f.Follower()
					if test.leader {
						hung = f.Leader()
					}
					// If the hung node is not the first, it is the second, which is the worst case.
					order := slices.DeleteFunc(slices.Clone(f.Members), func(m *nodetest.Member) bool { return m == hung })
					position, who := 1, app
					if test.hungPreferred {
						position = 0
					}
					if caller.operator {
						who = f.Operators[0]
					}
					call := caller.prepare(t, clustertest.Dial(f.Cluster, who, slices.Insert(order, position, hung)...))
					clustertest.Must(t, call())
					virtualtime.Sleep(2 * time.Second) // caches expire

					f.Network.Hang(hung.Host)
					virtualtime.WantWithin(t, caller.name, caller.within, call)
					virtualtime.Sleep(3 * time.Second) // the election is over
					virtualtime.WantWithin(t, caller.name+", later", promptly, call)
					f.Network.Resume(hung.Host)
					virtualtime.Sleep(15 * time.Second)
				}
			})
		})
	}
}

// The node's own device has failed, so it has to choose a member to which it forwards each operation.
func TestAHealthyNodeDoesNotWaitForAHungFollower(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startWithKeys(t, nodetest.Options{Transit: true})
		leader, token := f.Leader(), api.ClientTokenPrefix+rand.Text()+rand.Text()
		clustertest.Must(t, leader.ProposeAs(t.Context(), f.Operators[0].Public().Fingerprint(), &fsm.ClientAdd{
			Name: "app", Fingerprint: fsm.TokenFingerprint(leader.Cluster(), token), Role: fsm.RoleUser,
			Auth: fsm.AuthToken, Prefixes: []string{"app/"}, Verbs: fsm.AllVerbs}))
		transit := f.TransitClient("127.0.3.1")
		request := func(method, path, body string) func() error {
			return func() error {
				r, err := http.NewRequest(method, leader.TransitURL()+path, strings.NewReader(body))
				clustertest.Must(t, err)
				r.Header.Set("X-Vault-Token", token)
				resp, err := transit.Do(r)
				clustertest.Must(t, err)
				defer resp.Body.Close()
				if resp.StatusCode != http.StatusOK {
					return errors.New(resp.Status)
				}
				return readToEnd(resp.Body)
			}
		}
		read, sign := request("GET", "/v1/app/keys/ec", ""), request("POST", "/v1/app/sign/ec", `{"input":"YQ=="}`)
		virtualtime.Sleep(time.Minute) // all devices load the keys

		f.Network.Hang(f.Follower().Host)
		virtualtime.WantWithin(t, "lookup", promptly, read)
		virtualtime.WantWithin(t, "signature", promptly, sign)
		leader.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		waited := 0
		for range 40 {
			virtualtime.Sleep(2 * time.Second)
			start := time.Now()
			clustertest.Must(t, errors.Join(read(), sign()))
			if time.Since(start) > promptly {
				waited++
			}
		}
		if waited > 1 { // only an operation that gets no response can reveal the hang at once
			t.Errorf("%d of 40 forwarded signatures waited for the hung follower", waited)
		}
	})
}

func readToEnd(r io.Reader) error {
	_, err := io.Copy(io.Discard, r)
	return err
}
