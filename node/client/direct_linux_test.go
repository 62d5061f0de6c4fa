package client_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// warm is a client with a direct connection to the first of two nodes. Signatures have the number of their node as
// the version.
type warm struct {
	*client.Client
	first *fake
	next  chan answer // replaces one answer of the first node
}

func (c warm) sign(ctx context.Context) (node uint32, err error) {
	signed, err := c.KeySign(ctx, api.SignRequest{Key: "k"})
	return signed.Version, err
}

func warmUp(t *testing.T) warm {
	c := warm{next: make(chan answer, 1)}
	c.first = start(t, map[string]answer{api.KeySign: func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		select {
		case special := <-c.next:
			if r.Header.Get("Accept-Encoding") != "" {
				t.Error("the request came through http.Transport")
			}
			special(w, r)
		default:
			say(api.SignResponse{Version: 1})(w, r)
		}
	}})
	second := start(t, map[string]answer{api.KeySign: say(api.SignResponse{Version: 2})})
	c.Client = dial(t, client.Config{
		Addresses: []string{c.first.address(), second.address()},
		Members:   []string{c.first.fingerprint, second.fingerprint},
	})
	for c.IdleDirect(c.first.address()) == 0 {
		if _, err := c.sign(c.onlyFirst(t.Context())); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

func (c warm) onlyFirst(ctx context.Context) context.Context {
	return client.WithMember(ctx, api.Endpoint{Address: c.first.address(), Fingerprint: c.first.fingerprint})
}

func TestDirectConnectionFailsOver(t *testing.T) {
	for name, trouble := range map[string]answer{
		"silent": func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
		"silent after the header": func(w http.ResponseWriter, r *http.Request) {
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		},
		"closed":    func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
		"cut short": func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Length", "9") },
		"sealed":    refuse(api.CodeSealed),
	} {
		t.Run(name, func(t *testing.T) {
			c := warmUp(t)
			c.next <- trouble
			if node, err := c.sign(t.Context()); node != 2 {
				t.Errorf("node %d answered: %v", node, err)
			}
		})
	}
}

func TestDirectConnectionGivesEachRequestItsAnswer(t *testing.T) {
	for name, test := range map[string]struct {
		answer answer
		want   string // in the error; empty for none
	}{
		"interim": {answer: func(w http.ResponseWriter, r *http.Request) {
			w.WriteHeader(http.StatusProcessing)
			say(api.SignResponse{Version: 3})(w, r)
		}},
		"refusal":  {refuse(api.CodeNotFound), "refused"},
		"too long": {func(w http.ResponseWriter, _ *http.Request) { w.Write(make([]byte, 17<<20)) }, "is longer than"},
	} {
		t.Run(name, func(t *testing.T) {
			c := warmUp(t)
			c.next <- test.answer
			_, err := c.sign(c.onlyFirst(t.Context()))
			if (err == nil) != (test.want == "") || err != nil && !strings.Contains(err.Error(), test.want) {
				t.Errorf("got %v, want %q", err, test.want)
			}
			if node, err := c.sign(c.onlyFirst(t.Context())); node != 1 {
				t.Errorf("the next answer is %d: %v", node, err)
			}
		})
	}
}

func TestDirectRequestIsCancelled(t *testing.T) {
	c := warmUp(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	c.next <- func(_ http.ResponseWriter, r *http.Request) {
		cancel()
		<-r.Context().Done()
	}
	if _, err := c.sign(c.onlyFirst(ctx)); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}

// The client closes its connections in the same way when it drops a pin.
func TestDirectConnectionInUseEndsAfterClose(t *testing.T) {
	c := warmUp(t)
	c.next <- func(w http.ResponseWriter, r *http.Request) {
		c.Close()
		say(api.SignResponse{})(w, r)
	}
	if _, err := c.sign(c.onlyFirst(t.Context())); err != nil || c.IdleDirect(c.first.address()) != 0 {
		t.Errorf("%d connections are kept: %v", c.IdleDirect(c.first.address()), err)
	}
}
