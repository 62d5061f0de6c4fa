package client_test

import (
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"os"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func TestWhereARequestIsSentAgain(t *testing.T) {
	dead := &net.OpError{Op: "read", Net: "tcp", Err: os.NewSyscallError("read", syscall.ETIMEDOUT)}
	use, change := api.MACRequest{Key: "k"}, api.KeyRequest{Key: "k"}
	for name, c := range map[string]struct {
		addresses, route string
		request          any
		fails            []error
		want             string // with + where the request says that it is repeated
	}{
		"a use goes to the next node, where it counts once": {"a:1 b:1", api.KeyMAC, use, []error{io.EOF}, "a b+"},
		"a use comes back if no other node does it":         {"a:1 b:1", api.KeyMAC, use, []error{io.EOF, syscall.ECONNREFUSED}, "a b+ a+"},
		"a use at the only node":                            {"a:1", api.KeyMAC, use, []error{io.EOF}, "a a+"},
		"a look-up on a dead connection":                    {"a:1", api.KeyShow, api.KeyQuery{Key: "k"}, []error{dead}, "a a"},
		"a change on a dead connection":                     {"a:1", api.KeyRotate, change, []error{dead}, "a a"},
	} {
		synctest.Test(t, func(t *testing.T) {
			var asked []string
			remote := dial(t, client.Config{Addresses: strings.Fields(c.addresses), Members: []string{strings.Repeat("0", 64)}})
			remote.SetTransport(elsewhere(func(r *http.Request) (*http.Response, error) {
				asked = append(asked, r.URL.Hostname()+strings.Repeat("+", len(r.Header.Values(api.HeaderRepeated))))
				if len(asked) > len(c.fails) {
					return after(client.Soon/2, r)
				}
				if err := c.fails[len(asked)-1]; err == syscall.ECONNREFUSED {
					return nil, err
				}
				httptrace.ContextClientTrace(r.Context()).GotConn(httptrace.GotConnInfo{})
				return nil, c.fails[len(asked)-1]
			}))
			if _, err := remote.Do(t.Context(), c.route, c.request, nil); err != nil || strings.Join(asked, " ") != c.want {
				t.Errorf("%s: asked %v, want %s: %v", name, asked, c.want, err)
			}
		})
	}
}
