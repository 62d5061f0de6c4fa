package client_test

import (
	"crypto"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Where a key is slow in every device, the client does not ask a second node for each
// signature.
func TestASlowKeyIsAskedForOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSigner(t)
		s.each = 500 * time.Millisecond // too short for asking for a sign of life
		close(s.held)
		key := s.key()
		for range 10 {
			if _, err := key.Sign(nil, digest("0"), crypto.SHA256); err != nil {
				t.Error(err)
			}
			virtualtime.Sleep(time.Second)
		}
		if asked := len(s.lengths()); asked > 11 {
			t.Errorf("%d requests for 10 signatures", asked)
		}
	})
}

// elsewhere is a transport that answers requests by calling a function.
type elsewhere func(*http.Request) (*http.Response, error)

func (e elsewhere) RoundTrip(r *http.Request) (*http.Response, error) { return e(r) }

// signs returns a function that asks for a signature by a key. The function nodes answers for
// all nodes.
func signs(t *testing.T, nodes elsewhere) func(key string) {
	c := dial(t, client.Config{Addresses: []string{"a:1", "b:1", "c:1"}, Members: []string{strings.Repeat("0", 64)}})
	c.SetAliveTimeout(time.Hour, time.Hour) // no sign of life is asked for
	c.SetTransport(nodes)
	return func(key string) {
		t.Helper()
		if _, err := c.Do(t.Context(), api.KeySign, api.SignRequest{Key: key, Inputs: [][]byte{digest("0")}}, nil); err != nil {
			t.Error(err)
		}
	}
}

// after answers a request after a time, unless the client has given up by then.
func after(took time.Duration, r *http.Request) (*http.Response, error) {
	select {
	case <-time.After(took):
		w := httptest.NewRecorder()
		say(api.SignResponse{})(w, r)
		return w.Result(), nil
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
}

// That also holds where the same client uses fast keys far more often.
func TestASlowKeyAmongFastOnesIsAskedForOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slow atomic.Int64
		sign := signs(t, func(r *http.Request) (*http.Response, error) {
			var request api.SignRequest
			if err := json.NewDecoder(r.Body).Decode(&request); err != nil || request.Key == "fast" {
				return after(time.Millisecond, r)
			}
			slow.Add(1)
			return after(time.Second, r)
		})
		for range 10 {
			sign("slow")
			for range 50 {
				sign("fast")
			}
		}
		if asked := slow.Load(); asked > 12 {
			t.Errorf("%d requests for 10 signatures", asked)
		}
	})
}

// After one slow answer, later uses do not wait long for a device that hangs.
func TestADeviceThatHangsAfterASlowUse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hangs := ""
		sign := signs(t, func(r *http.Request) (*http.Response, error) {
			switch hangs {
			case "":
				return after(time.Minute, r)
			case r.URL.Host:
				return after(time.Hour, r)
			}
			return after(time.Millisecond, r)
		})
		sign("k")
		hangs = "a:1"
		began := time.Now()
		sign("k")
		if took := time.Since(began); took > 6*time.Second {
			t.Errorf("it took %v", took)
		}
	})
}

// Where all nodes are busy, the client does not ask two for each signature, however many keys
// it uses.
func TestABusyClusterIsAskedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var asked atomic.Int64
		sign := signs(t, func(r *http.Request) (*http.Response, error) {
			asked.Add(1)
			return after(2*client.Soon, r)
		})
		for i := range 200 {
			sign(fmt.Sprint("k", i))
		}
		if more := asked.Load() - 200; more > 10 {
			t.Errorf("%d requests too many for 200 signatures", more)
		}
	})
}

// A node that is cut off answers at once, from an old state. The client must not take its "no
// such key" only because another node answers a moment later.
func TestAKeyIsLookedUpWhereItIsKnown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := dial(t, client.Config{Addresses: []string{"a:1", "b:1"}, Members: []string{strings.Repeat("0", 64)}})
		c.SetTransport(elsewhere(func(r *http.Request) (*http.Response, error) {
			if r.URL.Host == "a:1" {
				return after(2*client.Soon, r)
			}
			w := httptest.NewRecorder()
			refuse(api.CodeNotFound)(w, r)
			return w.Result(), nil
		}))
		if _, err := c.Do(t.Context(), api.KeyPublic, api.KeyQuery{Key: "new"}, nil); err != nil {
			t.Error(err)
		}
	})
}
