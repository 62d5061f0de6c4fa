// Package localtest creates a [local.Node] without a cluster, for unit tests of a node's components.
// It also provides fuzzing helpers for code that decodes a node's files and other members' responses.
package localtest

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

// New returns a node with a random ID and seal secret, which is enough to read and write its files.
func New(t testing.TB) *local.Node {
	t.Helper()
	return NewWith(t, local.Config{})
}

// NewWith is New with a configuration. The defaults are files in memory, the real clock and no log.
func NewWith(t testing.TB, config local.Config) *local.Node {
	t.Helper()
	if config.Files == nil {
		config.Files = &datadir.Memory{}
	}
	if config.Clock == nil {
		config.Clock = time.Now
	}
	config.Logger = cmp.Or(config.Logger, slog.New(slog.DiscardHandler))
	n := local.New(config)
	n.SetSealSecret(secret.Random(secret.KeySize))
	var identity local.Identity
	rand.Read(identity.Node[:])
	n.InitIdentity(identity)
	return n
}

// FuzzResponses fuzzes the decoding of other nodes' responses, using responses as the seeds and types.
// Each input must either survive a round trip or be rejected with an error that names the method.
// If check is not nil, it is called with each decoded response.
func FuzzResponses(f *testing.F, check func(t *testing.T, answer any), responses ...any) {
	encode := func(t testing.TB, body any) []byte {
		t.Helper()
		content, err := local.WireEncoder.Marshal(body)
		if err != nil {
			t.Fatal(err)
		}
		return content
	}
	for i, response := range responses {
		f.Add(i, encode(f, response))
	}
	f.Add(0, []byte{0xf6})
	f.Fuzz(func(t *testing.T, i int, body []byte) {
		if i < 0 || i >= len(responses) {
			return
		}
		decode := func(body []byte) (any, error) {
			response := reflect.New(reflect.TypeOf(responses[i])).Interface()
			return response, local.CallWith(t.Context(),
				func(context.Context, transport.Peer, string, []byte) ([]byte, error) { return body, nil },
				transport.Peer{}, "a.method", local.Empty{}, response)
		}
		response, err := decode(body)
		if err != nil {
			if !strings.Contains(err.Error(), "a.method") {
				t.Fatalf("%x: %v", body, err)
			}
			return
		}
		encoded := encode(t, response)
		again, err := decode(encoded)
		if err != nil || !bytes.Equal(encode(t, again), encoded) {
			t.Fatalf("%x is read as %+v, and then as %+v: %v", body, response, again, err)
		}
		if check != nil {
			check(t, response)
		}
	})
}

// FuzzFile writes fuzzed content to the named file in n's data directory and calls read, which should
// load the file and check the result. An error from read must name the file.
func FuzzFile(f *testing.F, n *local.Node, name string, seed []byte, read func(t *testing.T, content []byte) error) {
	f.Add(seed)
	f.Add([]byte("null"))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, content []byte) {
		n.Files().Write(name, content)
		err := read(t, content)
		n.Files().Remove(name)
		if err != nil && !strings.Contains(err.Error(), name) {
			t.Fatalf("%s: %q: the error does not name the file: %v", name, content, err)
		}
	})
}
