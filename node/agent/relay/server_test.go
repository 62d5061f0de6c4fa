package relay

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rsa"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// A call through a relay is the same call at the agent's custodian.
func TestCallsArriveUnchanged(t *testing.T) {
	r, ctx := newRig(t), t.Context()
	random := rand.New(rand.NewPCG(1, 2))
	some := func() []byte {
		return binary.BigEndian.AppendUint64(nil, random.Uint64())[:1+random.IntN(8)]
	}
	for range 50 {
		data, more, hash, salt := some(), some(), crypto.Hash(1+random.IntN(19)), random.IntN(3)-1
		for _, call := range []func(pkcs11.Custodian) ([]byte, error){
			func(c pkcs11.Custodian) ([]byte, error) { return c.Sign(ctx, "app/a@1", data, hash) },
			func(c pkcs11.Custodian) ([]byte, error) {
				return c.Sign(ctx, "app/a", data, &rsa.PSSOptions{Hash: hash, SaltLength: salt})
			},
			func(c pkcs11.Custodian) ([]byte, error) {
				return c.DecryptRSA(ctx, "app/a", data, &rsa.OAEPOptions{Hash: hash, Label: more})
			},
			func(c pkcs11.Custodian) ([]byte, error) {
				//lint:ignore SA1019 some programs have such ciphertexts
				return c.DecryptRSA(ctx, "app/a", data, &rsa.PKCS1v15DecryptOptions{})
			},
			func(c pkcs11.Custodian) ([]byte, error) { return c.Decrypt(ctx, "app/a@2", data, more) },
			func(c pkcs11.Custodian) ([]byte, error) { return c.Derive(ctx, "app/a@2", data) },
			func(c pkcs11.Custodian) ([]byte, error) { return c.Random(ctx, len(data)) },
		} {
			want, _ := call(r.cluster)
			if got, err := call(r.Client); err != nil || !bytes.Equal(got, want) {
				t.Fatalf("%q, %v: want %q", got, err, want)
			}
		}
	}
	if use := <-r.uses; use.Operation != "sign" || use.Program != (custodian.Program{Protocol: "pkcs11", Name: "nginx", PID: 7, UID: 33}) {
		t.Errorf("the log gets %+v", use)
	}
	if cluster, prefix, err := r.Identity(ctx); cluster != "c1" || prefix != "app/" || err != nil {
		t.Errorf("identity: %q, %q, %v", cluster, prefix, err)
	}
	if all, err := r.Certificates(ctx); err != nil || !reflect.DeepEqual(all, r.server.Certificates()) {
		t.Errorf("certificates: %x, %v", all, err)
	}
}

func TestWhatARelayDoesNotPassOn(t *testing.T) {
	r, ctx := newRig(t), t.Context()
	_, withContext := r.Sign(ctx, "app/a", nil, &ed25519.Options{Context: "c"})
	_, twoHashes := r.DecryptRSA(ctx, "app/a", nil, &rsa.OAEPOptions{Hash: crypto.SHA256, MGFHash: crypto.SHA1})
	for i, err := range []error{withContext, twoHashes} {
		if !hasCode(err, api.CodeUnsupported) {
			t.Errorf("call %d: %v", i, err)
		}
	}
	if _, err := r.Decrypt(ctx, "app/a", make([]byte, maxRequest), nil); !hasCode(err, api.CodeTooLarge) || r.cluster.count() != 0 {
		t.Errorf("%v, after %d calls", err, r.cluster.count())
	}
}

func TestTheAgentEnforcesItsPrefix(t *testing.T) {
	r, ctx := newRig(t), t.Context()
	_, show := r.Key(ctx, "other/c")
	_, sign := r.Sign(ctx, "other/c@1", []byte{1}, crypto.SHA256)
	_, decryptRSA := r.DecryptRSA(ctx, "other/c", []byte{1}, &rsa.OAEPOptions{Hash: crypto.SHA256})
	_, decrypt := r.Decrypt(ctx, "ap", []byte{1}, nil)
	_, derive := r.Derive(ctx, "", []byte{1})
	for i, err := range []error{show, sign, decryptRSA, decrypt, derive} {
		if !hasCode(err, api.CodeNotFound) {
			t.Errorf("call %d: %v", i, err)
		}
	}
	if _, err := r.CreateKey(ctx, api.KeyCreateRequest{Name: "other/d"}); !hasCode(err, api.CodeForbidden) || r.cluster.count() != 0 {
		t.Errorf("create: %v, after %d calls", err, r.cluster.count())
	}
	for prefix, want := range map[string]string{"": "app/a app/b", "a": "app/a app/b", "app/b": "app/b", "other/": ""} {
		if got, err := r.names(prefix); got != want || err != nil {
			t.Errorf("keys under %q: %q, %v", prefix, got, err)
		}
	}
}

// The token has no Ed25519 keys, signs nothing without a hash, and makes keys by the cluster's policy.
func TestARelayGetsNoMoreThanTheToken(t *testing.T) {
	r, ctx := newRig(t), t.Context()
	if _, err := r.Sign(ctx, "app/a", []byte("a message"), crypto.Hash(0)); !hasCode(err, api.CodeUnsupported) {
		t.Errorf("a signature without a hash: %v", err)
	}
	for _, spec := range []api.KeyCreateRequest{{Legacy: true}, {Copies: 1}, {Clients: []string{"ab"}}, {Type: "ed25519"}, {Type: "aes-256"}} {
		spec.Name = "app/new"
		if _, err := r.CreateKey(ctx, spec); !hasCode(err, api.CodeUnsupported) {
			t.Errorf("%+v: %v", spec, err)
		}
	}
	if r.cluster.count() != 0 {
		t.Errorf("the cluster was asked: %q", r.cluster.calls)
	}
}

func TestErrorsKeepTheirCodes(t *testing.T) {
	r := newRig(t)
	for _, code := range api.Codes() {
		want := &api.Error{Code: code, Message: "no", Hint: "ask", Node: "n1", RetryAfterSeconds: 2, Pending: &api.Pending{Ceremony: "ab"}}
		r.cluster.set(func(context.Context) error { return fmt.Errorf("client: %w", want) })
		var got *api.Error
		if err := r.sign(); !errors.As(err, &got) || !reflect.DeepEqual(got, want) || r.cluster.count() != 1 {
			t.Errorf("%s: %#v, after %d calls", code, err, r.cluster.count())
		}
	}
	r.cluster.set(func(context.Context) error { return errors.New("client: no node answers") })
	if err := r.sign(); !hasCode(err, api.CodeUnavailable) || err.Error() != "no node answers" {
		t.Error(err)
	}
}

func TestARefusalOfTheRelayIsReported(t *testing.T) {
	r := newRig(t)
	got := make(chan string, 1)
	r.server.Report = func(p custodian.Program, key, text string) { got <- fmt.Sprint(p.Name, " ", key, " ", text) }
	if err := r.Report(t.Context(), "app/a", "two\nlines "+strings.Repeat("ä", maxReport)); err != nil {
		t.Fatal(err)
	}
	if text := <-got; !strings.HasPrefix(text, "nginx app/a two lines ää") || len(text) > maxReport+20 {
		t.Errorf("%q", text)
	}
}

func TestACallEndsWithItsRelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.cluster.set(untilEnd)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if _, err := r.Random(ctx, 1); !errors.Is(err, context.DeadlineExceeded) {
			t.Error(err)
		}
		if use := <-r.uses; use.Took > time.Minute+2*heartbeatInterval {
			t.Errorf("the agent has waited for %v", use.Took)
		}
	})
}

// recordedConn has given bytes to read, and keeps what is written.
type recordedConn struct {
	net.Conn
	in  io.Reader
	out bytes.Buffer
}

func (c *recordedConn) Read(b []byte) (int, error)       { return c.in.Read(b) }
func (c *recordedConn) Write(b []byte) (int, error)      { return c.out.Write(b) }
func (c *recordedConn) Close() error                     { return nil }
func (c *recordedConn) SetDeadline(time.Time) error      { return nil }
func (c *recordedConn) SetWriteDeadline(time.Time) error { return nil }

func framed(messages ...string) (all []byte) {
	for _, m := range messages {
		all = append(binary.BigEndian.AppendUint32(all, uint32(len(m))), m...)
	}
	return all
}

func serveBytes(t *testing.T, backend custodian.Custodian, sent []byte) ([]byte, error) {
	conn := &recordedConn{in: bytes.NewReader(append([]byte("R"), sent...))}
	err := newServer(backend).Serve(t.Context(), conn, custodian.Program{})
	return conn.out.Bytes(), err
}

const (
	hello = `{"version":1,"cluster":"c1","prefix":"app/"}`
	done  = `{"done":true}`
)

// requestsOfVersion1 are as node/agent/DESIGN.md describes them, with the call that each stands for. Relays that send
// them outlive upgrades: never change a row.
var requestsOfVersion1 = map[string]string{
	`{"version":1,"method":"keys","key":"app/b","program":"nginx","pid":7}`:                         "list app/b",
	`{"version":1,"method":"key","key":"app/a@1"}`:                                                  "key app/a@1",
	`{"version":1,"method":"certificates"}`:                                                         "",
	`{"version":1,"method":"create","create":{"name":"app/n","type":"ecdsa-p256"}}`:                 "create app/n",
	`{"version":1,"method":"sign","key":"app/a","data":"AQ==","scheme":{"hash":"SHA-256"}}`:         "sign app/a 01 crypto.Hash SHA-256",
	`{"version":1,"method":"decrypt_rsa","key":"app/a","data":"AQ==","scheme":{"padding":"pkcs1"}}`: "decryptRSA app/a 01 *rsa.PKCS1v15DecryptOptions &{0}",
	`{"version":1,"method":"decrypt","key":"app/a","data":"AQ==","additional":"Ag=="}`:              "decrypt app/a 01 02",
	`{"version":1,"method":"derive","key":"app/a","data":"AQ=="}`:                                   "derive app/a 01",
	`{"version":1,"method":"random","count":65536}`:                                                 "random 65536",
	`{"version":1,"method":"report","key":"app/a","text":"no"}`:                                     "",

	`{"version":1,"method":"sign","key":"app/a","scheme":{"padding":"pss","hash":"SHA-384","salt_length":-1}}`: "sign app/a  *rsa.PSSOptions &{-1 SHA-384}",

	`{"version":1,"method":"decrypt_rsa","key":"app/a","scheme":{"padding":"oaep","hash":"SHA-1","label":"Ag=="}}`: "decryptRSA app/a  *rsa.OAEPOptions " +
		"&{SHA-1 unknown hash value 0 [2]}",
}

func TestRequestsOfVersion1(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for request, want := range requestsOfVersion1 {
			cluster := &echo{}
			out, err := serveBytes(t, cluster, framed(request))
			if got := strings.Join(cluster.calls, ";"); err != nil || got != want || !bytes.HasSuffix(out, framed(done)) {
				t.Errorf("%s: %q, %v, answered with %q", request, got, err, out)
			}
		}
		out, _ := serveBytes(t, &echo{}, framed(`{"version":1,"method":"certificates"}`))
		if want := append([]byte("R"), framed(hello, `{"data":"AQ=="}`, `{"data":"AgM="}`, done)...); !bytes.Equal(out, want) {
			t.Errorf("%q, want %q", out, want)
		}
	})
}

func TestRequestsThatAreRefused(t *testing.T) {
	for request, code := range map[string]api.Code{
		`{"version":2,"method":"random","count":1}`:                                       api.CodeUnsupported,
		`{"version":1,"method":"rotate","key":"app/a"}`:                                   api.CodeUnsupported,
		`{"version":1,"method":"random","count":1,"later":true}`:                          api.CodeUnsupported,
		`{"version":1,"method":"sign","key":"app/a"}`:                                     api.CodeUnsupported,
		`{"version":1,"method":"sign","key":"app/a","scheme":{"hash":"later"}}`:           api.CodeUnsupported,
		`{"version":1,"method":"decrypt_rsa","key":"app/a","scheme":{"padding":"later"}}`: api.CodeUnsupported,
		`{"version":1,"method":"random","count":1} {}`:                                    api.CodeBadRequest,
		`{"version":1,"method":"random","count":65537}`:                                   api.CodeBadRequest,
		`{"version":1,"method":"create"}`:                                                 api.CodeBadRequest,
		`{"version":1,"method":"keys","program":"` + strings.Repeat("n", 65) + `"}`:       api.CodeBadRequest,
	} {
		cluster := &echo{}
		if out, _ := serveBytes(t, cluster, framed(request)); !bytes.Contains(out, []byte(`"code":"`+code+`"`)) || cluster.count() != 0 {
			t.Errorf("%s: %q, after %d calls", request, out, cluster.count())
		}
	}
	if _, err := serveBytes(t, &echo{}, binary.BigEndian.AppendUint32(nil, maxRequest+1)); !errors.Is(err, errTooLong) {
		t.Error(err)
	}
}

// Whatever a relay sends, no key outside the prefix is used, and a whole request gets a last message.
func FuzzServer(f *testing.F) {
	for request := range requestsOfVersion1 {
		f.Add([]byte(request))
	}
	f.Fuzz(func(t *testing.T, request []byte) {
		serveBytes(t, &echo{}, request)
		cluster := &echo{}
		out, err := serveBytes(t, cluster, framed(string(request)))
		if err == nil && !bytes.Contains(out, []byte(`{"done":true`)) {
			t.Errorf("no last message: %q", out)
		}
		for _, call := range cluster.calls {
			if method, key, _ := strings.Cut(call, " "); method != "random" && !strings.HasPrefix(key, "app/") {
				t.Errorf("the custodian gets %q", call)
			}
		}
	})
}
