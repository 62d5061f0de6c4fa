package client_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Client and server recognise each other by their keys alone.
func TestBothSidesAreKeys(t *testing.T) {
	f := start(t, map[string]answer{api.WhoAmI: func(w http.ResponseWriter, r *http.Request) {
		say(api.Identity{Role: api.User})(w, r)
	}})
	key := newKey(t)
	c := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{f.fingerprint}, Key: key})
	var who api.Identity
	got, err := c.Do(t.Context(), api.WhoAmI, nil, &who)
	if err != nil || who.Role != api.User || got.Node != "n1" || got.StateAge != 1500*time.Millisecond {
		t.Fatalf("%+v, %+v, %v", who, got, err)
	}
	if want, _ := client.KeyFingerprint(key.Public()); f.peers[0] != want {
		t.Error("the server did not see the client's key")
	}
}

func TestStrangerIsNotAsked(t *testing.T) {
	f := start(t, map[string]answer{api.WhoAmI: say(api.Identity{})})
	c := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{strings.Repeat("0", 64)}})
	_, err := c.Do(t.Context(), api.WhoAmI, nil, nil)
	var pin *client.PinError
	if !errors.As(err, &pin) || pin.Fingerprint.String() != f.fingerprint {
		t.Errorf("%v", err)
	}
	if len(f.calls) != 0 {
		t.Error("a server without a pinned key got the request")
	}
}

// A change that was not sent has a known outcome, although the client has asked the server whether its key
// follows from a pinned one.
func TestAChangeThatAStrangerDidNotGetIsNotInDoubt(t *testing.T) {
	f := start(t, map[string]answer{api.ClusterSuccessions: say(api.Successions{})})
	c := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{strings.Repeat("0", 64)}, Cluster: strings.Repeat("1", 32)})
	_, err := c.Do(t.Context(), api.KeyLabels, api.KeyLabelsRequest{Key: "k"}, nil)
	if !errors.As(err, new(*client.PinError)) || errors.As(err, new(*client.OutcomeUnknownError)) {
		t.Errorf("%v", err)
	}
}

// Addresses may be written with blanks after their commas, and a comma at the end.
func TestAddressesWithBlanks(t *testing.T) {
	f := start(t, map[string]answer{api.WhoAmI: say(api.Identity{})})
	c := dial(t, client.Config{Addresses: strings.Split(closed(t)+", "+f.address()+" ,", ","), Members: []string{f.fingerprint}})
	if _, err := c.Do(t.Context(), api.WhoAmI, nil, nil); err != nil {
		t.Error(err)
	}
}

// Text that is not UTF-8 is not sent: the node would get and store U+FFFD.
func TestTextIsUTF8(t *testing.T) {
	f := start(t, map[string]answer{api.KeyLabels: say(api.Key{})})
	c := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{f.fingerprint}})
	for text, good := range map[string]bool{
		"Köln": true, "\uFFFD": true, `\ufffd`: true, `\\ufffd`: true, "K\xF6ln": false, "\\\xF6": false, `\ufffd` + "\xF6": false,
	} {
		_, err := c.Do(t.Context(), api.KeyLabels, api.KeyLabelsRequest{Key: "k", Labels: map[string]string{"city": text}}, nil)
		if good != (err == nil) || err != nil && !strings.Contains(err.Error(), "UTF-8") {
			t.Errorf("%q: %v", text, err)
		}
	}
}

// The next address is asked where a node does not answer, has no quorum or is sealed. The
// request ID stays the same.
func TestNextAddress(t *testing.T) {
	for _, code := range []api.Code{api.CodeNoQuorum, api.CodeSealed, api.CodeStale, api.CodeUnavailable} {
		bad := start(t, map[string]answer{api.KeyRotate: refuse(code)})
		good := start(t, map[string]answer{api.KeyRotate: say(api.Key{Newest: 2})})
		c := dial(t, client.Config{Addresses: []string{closed(t), bad.address(), good.address()},
			Members: []string{bad.fingerprint, good.fingerprint}})
		var key api.Key
		if _, err := c.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "a"}, &key); err != nil || key.Newest != 2 {
			t.Fatalf("%s: %+v, %v", code, key, err)
		}
		if bad.requests[0] != good.requests[0] || len(good.requests[0]) != 32 {
			t.Errorf("request IDs %v, %v", bad.requests, good.requests)
		}
		c.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "a"}, &key)
		if len(bad.calls) != 1 || good.requests[1] == good.requests[0] {
			t.Error("the next request did not go to the node that answered, or had the same ID")
		}
	}
}

// After a refusal for another reason no other node is asked.
func TestRefusalIsFinal(t *testing.T) {
	bad := start(t, map[string]answer{api.KeyRotate: refuse(api.CodeForbidden)})
	good := start(t, map[string]answer{api.KeyRotate: say(api.Key{})})
	c := dial(t, client.Config{Addresses: []string{bad.address(), good.address()}, Members: []string{bad.fingerprint, good.fingerprint}})
	_, err := c.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "a"}, nil)
	if !errors.Is(err, &api.Error{Code: api.CodeForbidden, Message: "refused"}) && !isCode(err, api.CodeForbidden) {
		t.Errorf("%v", err)
	}
	if len(good.calls) != 0 {
		t.Error("another node was asked")
	}
}

func isCode(err error, code api.Code) bool { return errors.Is(err, &api.Error{Code: code}) }

// Where no node can answer, the error is the reason of a node that refused.
func TestNobodyCanHelp(t *testing.T) {
	bad := start(t, map[string]answer{api.KeyRotate: refuse(api.CodeNoQuorum)})
	c := dial(t, client.Config{Addresses: []string{closed(t), bad.address()}, Members: []string{bad.fingerprint}})
	if _, err := c.Do(t.Context(), api.KeyRotate, api.KeyRequest{}, nil); !isCode(err, api.CodeNoQuorum) {
		t.Errorf("%v", err)
	}
	c = dial(t, client.Config{Addresses: []string{closed(t), closed(t)}, Members: []string{bad.fingerprint}})
	_, err := c.Do(t.Context(), api.KeyRotate, api.KeyRequest{}, nil)
	var silent *client.UnreachableError
	if !errors.As(err, &silent) || len(silent.Tries) != 2 {
		t.Errorf("%v", err)
	}
}

// A caller can set the ID of a change, so that it can repeat the change later.
func TestRequestIDOfTheCaller(t *testing.T) {
	f := start(t, map[string]answer{api.KeyRotate: say(api.Key{}), api.KeySign: say(api.SignResponse{})})
	c := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{f.fingerprint}})
	ctx := client.WithRequestID(t.Context(), [16]byte{0xAB})
	c.Do(ctx, api.KeyRotate, api.KeyRequest{Key: "a"}, nil)
	c.Do(ctx, api.KeySign, api.SignRequest{Key: "a"}, nil)
	if !slices.Equal(f.requests, []string{"ab000000000000000000000000000000", ""}) {
		t.Errorf("%q", f.requests)
	}
}

// The error of a change that may have been made says so and has the request ID, even where
// the next address refuses. That does not apply to requests that reached no node or change
// nothing.
func TestOutcomeUnknown(t *testing.T) {
	cut := start(t, map[string]answer{api.KeyRotate: hangUp, api.KeyShow: hangUp})
	slow := start(t, map[string]answer{api.KeyRotate: refuse(api.CodeTimeout)})
	alone := start(t, map[string]answer{api.KeyRotate: refuse(api.CodeNoQuorum)})
	ask := func(name string, request any, addresses ...string) (id string, err error) {
		c := dial(t, client.Config{Addresses: addresses, Members: []string{cut.fingerprint, slow.fingerprint, alone.fingerprint}})
		_, err = c.Do(client.WithRequestID(t.Context(), [16]byte{0xAB}), name, request, nil)
		var unknown *client.OutcomeUnknownError
		if errors.As(err, &unknown) {
			return unknown.Request, err
		}
		return "", err
	}
	rotate := api.KeyRequest{Key: "a"}
	for _, c := range []struct {
		what, name string
		request    any
		addresses  []string
		unknown    bool
	}{
		{"cut off", api.KeyRotate, rotate, []string{cut.address()}, true},
		{"cut off, then refused", api.KeyRotate, rotate, []string{cut.address(), alone.address()}, true},
		{"the node does not know", api.KeyRotate, rotate, []string{slow.address()}, true},
		{"refused", api.KeyRotate, rotate, []string{alone.address()}, false},
		{"reached nobody", api.KeyRotate, rotate, []string{closed(t)}, false},
		{"a question", api.KeyShow, api.KeyQuery{Key: "a"}, []string{cut.address()}, false},
	} {
		id, err := ask(c.name, c.request, c.addresses...)
		if err == nil || (id == "ab000000000000000000000000000000") != c.unknown {
			t.Errorf("%s: %q, %v", c.what, id, err)
		}
	}
}

func TestAnswersThatAreNone(t *testing.T) {
	for name, a := range map[string]answer{
		"html": func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(502); w.Write([]byte("<html>")) },
		"redirect": func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, "/v1/whoami", http.StatusTemporaryRedirect)
		},
		"text":    func(w http.ResponseWriter, _ *http.Request) { w.Write([]byte("hello")) },
		"endless": func(w http.ResponseWriter, _ *http.Request) { w.Write(make([]byte, 17<<20)) },
	} {
		f := start(t, map[string]answer{api.KeyShow: a, api.WhoAmI: say(api.Identity{})})
		c := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{f.fingerprint}})
		if _, err := c.Do(t.Context(), api.KeyShow, api.KeyQuery{Key: "a"}, &api.Key{}); err == nil || slices.Contains(f.calls, api.WhoAmI) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestContextEndsACall(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	release := make(chan struct{})
	f := start(t, map[string]answer{api.WhoAmI: func(http.ResponseWriter, *http.Request) { cancel(); <-release }})
	t.Cleanup(func() { close(release) })
	c := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{f.fingerprint}})
	if _, err := c.Do(ctx, api.WhoAmI, nil, nil); !errors.Is(err, context.Canceled) {
		t.Errorf("%v", err)
	}
}

func hangUp(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

// standingStill starts a node that accepts requests, calls first for each request of route,
// and answers nothing until it is released.
func standingStill(t *testing.T, route string, first func()) (f *fake, release func()) {
	released := make(chan struct{})
	release = sync.OnceFunc(func() { close(released) })
	f = start(t, map[string]answer{
		api.HealthAlive: func(w http.ResponseWriter, r *http.Request) { <-released },
		route: func(w http.ResponseWriter, r *http.Request) {
			first()
			<-released
			say(api.SignResponse{Key: "late", Version: 3})(w, r)
		},
	})
	t.Cleanup(release)
	return f, release
}

// The client gives up a node that stands still and asks the next one. It does not give up a
// slow node.
func TestSilence(t *testing.T) {
	testtier.Long(t)
	asked := make(chan struct{})
	var once sync.Once
	still, release := standingStill(t, api.KeyRotate, func() {})
	refusing := start(t, map[string]answer{
		api.HealthAlive: hangUp,
		api.KeyRotate:   still.Config.Handler.ServeHTTP,
	})
	t.Cleanup(release)
	slow := start(t, map[string]answer{
		api.HealthAlive: func(w http.ResponseWriter, r *http.Request) {
			say(api.Health{})(w, r)
			once.Do(func() { close(asked) })
		},
		api.KeyRotate: func(w http.ResponseWriter, r *http.Request) {
			<-asked
			say(api.Key{Newest: 3})(w, r)
		},
	})
	c := dial(t, client.Config{Addresses: []string{still.address(), refusing.address(), slow.address()},
		Members: []string{still.fingerprint, refusing.fingerprint, slow.fingerprint}})
	c.SetAliveTimeout(10*time.Millisecond, time.Second) // a busy machine may need that long for a handshake
	var key api.Key
	if _, err := c.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "k"}, &key); err != nil || key.Newest != 3 {
		t.Fatalf("%+v, %v", key, err)
	}
}

// A node that refuses another connection, because the client's key has all that it may have,
// does not count as standing still.
func TestARefusedSignOfLifeIsAskedForAgain(t *testing.T) {
	for _, c := range []struct {
		name    string
		request any
	}{
		{api.KeySign, api.SignRequest{Key: "k"}},
		{api.KeyRotate, api.KeyRequest{Key: "k"}},
	} {
		var refused atomic.Int32
		often := make(chan struct{})
		enough := sync.OnceFunc(func() { close(often) })
		f := start(t, map[string]answer{
			api.HealthAlive: func(w http.ResponseWriter, r *http.Request) {
				if refused.Add(1) == 3 {
					enough()
				}
				hangUp(w, r)
			},
			c.name: func(w http.ResponseWriter, r *http.Request) {
				<-often
				say(struct{}{})(w, r)
			},
		})
		t.Cleanup(enough)
		asker := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{f.fingerprint}})
		asker.SetAliveTimeout(time.Millisecond, time.Hour)
		if _, err := asker.Do(t.Context(), c.name, c.request, nil); err != nil {
			t.Errorf("%s: %v", c.name, err)
		}
	}
}

// One question for a sign of life serves all requests that wait for the node.
func TestASignOfLifeIsShared(t *testing.T) {
	const requests = 16
	still, _ := standingStill(t, api.KeySign, func() {})
	var all sync.WaitGroup // requests that went on to the next node
	all.Add(requests)
	good := start(t, map[string]answer{api.KeySign: func(w http.ResponseWriter, r *http.Request) {
		all.Done()
		all.Wait()
		say(api.SignResponse{Key: "k"})(w, r)
	}})
	c := dial(t, client.Config{Addresses: []string{still.address(), good.address()}, Members: []string{still.fingerprint, good.fingerprint}})
	c.SetAliveTimeout(10*time.Millisecond, time.Hour)
	var done sync.WaitGroup
	for range requests {
		done.Go(func() {
			if _, err := c.Do(t.Context(), api.KeySign, api.SignRequest{Key: "k"}, nil); err != nil {
				t.Error(err)
			}
		})
	}
	done.Wait()
	still.mu.Lock()
	defer still.mu.Unlock()
	asked := 0
	for _, name := range still.calls {
		if name == api.HealthAlive {
			asked++
		}
	}
	if asked > 1 {
		t.Errorf("asked for a sign of life %d times", asked)
	}
}

// A request that changes nothing does not wait until a node that stands still is given up.
// The next node is asked as well, and later requests go to that one.
func TestAUseLeavesANodeThatIsQuiet(t *testing.T) {
	still, _ := standingStill(t, api.KeySign, func() {})
	good := start(t, map[string]answer{api.KeySign: say(api.SignResponse{Key: "k", Version: 3})})
	c := dial(t, client.Config{Addresses: []string{still.address(), good.address()}, Members: []string{still.fingerprint, good.fingerprint}})
	c.SetAliveTimeout(time.Millisecond, time.Hour)
	for range 2 {
		var signed api.SignResponse
		if _, err := c.Do(t.Context(), api.KeySign, api.SignRequest{Key: "k"}, &signed); err != nil || signed.Key != "k" {
			t.Fatalf("%+v, %v", signed, err)
		}
	}
	if n := slices.Index(c.Addresses(), good.address()); n != 0 {
		t.Errorf("the node that answered comes after %d others", n)
	}
}

// The answer of a slow node still counts after the next node was asked.
func TestAQuietNodeMayAnswerYet(t *testing.T) {
	slow, answer := standingStill(t, api.KeySign, func() {})
	still, _ := standingStill(t, api.KeySign, answer)
	c := dial(t, client.Config{Addresses: []string{slow.address(), still.address()}, Members: []string{slow.fingerprint, still.fingerprint}})
	c.SetAliveTimeout(time.Millisecond, time.Hour)
	var signed api.SignResponse
	if _, err := c.Do(t.Context(), api.KeySign, api.SignRequest{Key: "k"}, &signed); err != nil || signed.Key != "late" {
		t.Errorf("%+v, %v", signed, err)
	}
}

// An error that concerns one node does not end the call while a slow node may still answer.
// It is the result where the slow node does not answer. An error that concerns the request
// ends the call.
func TestATroubledNodeDoesNotSpeakForASlowOne(t *testing.T) {
	for _, c := range []struct {
		what string
		bad  api.Code
		last answer // of the slow node
		want api.Code
	}{
		{"device", api.CodeDevice, say(api.SignResponse{Key: "late"}), ""},
		{"internal", api.CodeInternal, say(api.SignResponse{Key: "late"}), ""},
		{"no DKEK", api.CodeNoDKEK, say(api.SignResponse{Key: "late"}), ""},
		{"timeout", api.CodeTimeout, say(api.SignResponse{Key: "late"}), ""},
		{"nothing better", api.CodeDevice, hangUp, api.CodeDevice},
		{"nothing better than sealed", api.CodeDevice, refuse(api.CodeSealed), api.CodeDevice},
		{"something better", api.CodeDevice, refuse(api.CodeForbidden), api.CodeForbidden},
		{"the request's fault", api.CodeForbidden, hangUp, api.CodeForbidden},
	} {
		released := make(chan struct{})
		release := sync.OnceFunc(func() { close(released) })
		slow := start(t, map[string]answer{
			api.HealthAlive: func(http.ResponseWriter, *http.Request) { <-released },
			api.KeySign: func(w http.ResponseWriter, r *http.Request) {
				<-released
				c.last(w, r)
			},
		})
		t.Cleanup(release)
		asked := make(chan struct{})
		bad := start(t, map[string]answer{api.KeySign: func(w http.ResponseWriter, r *http.Request) {
			close(asked)
			refuse(c.bad)(w, r)
		}})
		// The next node is asked after the client has read the bad node's answer.
		next := start(t, map[string]answer{api.KeySign: func(w http.ResponseWriter, r *http.Request) {
			<-asked
			release()
			refuse(api.CodeNoQuorum)(w, r)
		}})
		asker := dial(t, client.Config{Addresses: []string{slow.address(), bad.address(), next.address()},
			Members: []string{slow.fingerprint, bad.fingerprint, next.fingerprint}})
		asker.SetAliveTimeout(50*time.Millisecond, time.Hour)
		var signed api.SignResponse
		_, err := asker.Do(t.Context(), api.KeySign, api.SignRequest{Key: "k"}, &signed)
		if c.want == "" && (err != nil || signed.Key != "late") || c.want != "" && !isCode(err, c.want) {
			t.Errorf("%s: %+v, %v", c.what, signed, err)
		}
		if first := asker.Addresses()[0]; c.bad != api.CodeForbidden && first != slow.address() {
			t.Errorf("%s: the next request does not begin at the slow node", c.what)
		}
	}
}

// Where the device of one node has a problem, the next node makes the key, under the same
// request ID. Where no node can, the error is that of the first. A request that concerns a
// node's own device goes to no other node.
func TestAKeyIsMadeWhereADeviceWorks(t *testing.T) {
	for _, code := range []api.Code{api.CodeDevice, api.CodeNoDKEK, api.CodeWrongPIN, api.CodePINBlocked, api.CodeUnsupported} {
		var requests []string
		noted := func(next answer) answer {
			return func(w http.ResponseWriter, r *http.Request) {
				requests = append(requests, r.Header.Get(api.HeaderRequest))
				next(w, r)
			}
		}
		bad := start(t, map[string]answer{api.KeyCreate: noted(refuse(code)), api.KeyRotate: refuse(code), api.DeviceWipe: refuse(code)})
		good := start(t, map[string]answer{api.KeyCreate: noted(say(api.Key{Name: "k"})), api.KeyRotate: refuse(api.CodeNoQuorum), api.DeviceWipe: say(nil)})
		dialled := func() *client.Client {
			return dial(t, client.Config{Addresses: []string{bad.address(), good.address()}, Members: []string{bad.fingerprint, good.fingerprint}})
		}
		var made api.Key
		if _, err := dialled().Do(t.Context(), api.KeyCreate, api.KeyCreateRequest{Name: "k"}, &made); err != nil || made.Name != "k" {
			t.Errorf("%s: %+v, %v", code, made, err)
		}
		if len(requests) != 2 || requests[0] != requests[1] {
			t.Errorf("%s: asked with the IDs %q", code, requests)
		}
		if _, err := dialled().Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "k"}, nil); !isCode(err, code) {
			t.Errorf("%s: the error where no node can is %v", code, err)
		}
		if _, err := dialled().Do(t.Context(), api.DeviceWipe, api.WipeRequest{}, nil); !isCode(err, code) {
			t.Errorf("%s: another node's device was asked: %v", code, err)
		}
	}
}

// A sign of life has a connection of its own. So it does not make the outcome of a change
// unknown that was never connected.
func TestASignOfLifeIsNoConnection(t *testing.T) {
	testtier.Long(t)
	held := make(chan net.Conn, 1)
	f := start(t, map[string]answer{api.HealthAlive: func(http.ResponseWriter, *http.Request) {
		(<-held).Close()
	}})
	front, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { front.Close() })
	go func() {
		conn, err := front.Accept()
		if err != nil {
			return
		}
		held <- conn // the client gets no handshake on it
		if conn, err = front.Accept(); err != nil {
			return
		}
		behind, err := net.Dial("tcp", f.address())
		if err != nil {
			conn.Close()
			return
		}
		go io.Copy(behind, conn)
		io.Copy(conn, behind)
	}()
	c := dial(t, client.Config{Addresses: []string{front.Addr().String()}, Members: []string{f.fingerprint}})
	c.SetAliveTimeout(time.Millisecond, time.Hour)
	var unknown *client.OutcomeUnknownError
	if _, err := c.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "a"}, nil); err == nil || errors.As(err, &unknown) {
		t.Errorf("%v", err)
	}
}

// Refresh takes the new members, but only of the right cluster.
func TestRefresh(t *testing.T) {
	old := start(t, nil)
	next := start(t, map[string]answer{api.WhoAmI: say(api.Identity{Role: api.Auditor})})
	cluster := api.Cluster{ID: strings.Repeat("a", 32), Members: []api.Endpoint{{Address: next.address(), Fingerprint: next.fingerprint}}}
	old.Config.Handler = old.handler(map[string]answer{api.ClusterShow: say(cluster)})
	c := dial(t, client.Config{Addresses: []string{old.address()}, Members: []string{old.fingerprint}, Cluster: cluster.ID})
	if _, err := c.Refresh(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Do(t.Context(), api.WhoAmI, nil, nil); err != nil || len(next.calls) != 1 {
		t.Errorf("the new member was not asked: %v", err)
	}
	c = dial(t, client.Config{Addresses: []string{old.address()}, Members: []string{old.fingerprint}, Cluster: strings.Repeat("b", 32)})
	if _, err := c.Refresh(t.Context()); err == nil {
		t.Error("the members of another cluster were accepted")
	}
}

// A member that lags or was cut off answers with an old list. The newest list counts, and
// never one that is older than what the client knows.
func TestRefreshTakesTheNewestList(t *testing.T) {
	list := func(changes uint64, members ...string) api.Cluster {
		c := api.Cluster{ID: strings.Repeat("a", 32), Incarnation: 2, Changes: changes}
		for _, name := range members {
			c.Members = append(c.Members, api.Endpoint{Name: name, Address: "127.0.0.1:1", Fingerprint: strings.Repeat("0", 64)})
		}
		return c
	}
	aged := func(age string, body any) map[string]answer {
		return map[string]answer{api.ClusterShow: func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set(api.HeaderStateAge, age)
			say(body)(w, r)
		}}
	}
	before, after := list(3, "gone", "stays"), list(4, "stays")
	former := list(9, "gone")
	former.Incarnation = 1
	for _, test := range []struct {
		name          string
		first, second map[string]answer
		known, want   uint64 // Changes of the lists; want 0: there are only older lists
	}{
		{"fresh", aged("0", after), nil, 3, 4},
		{"lagging first", aged("2.5", before), aged("0", after), 3, 4},
		{"lagging first, nothing known", aged("-1", before), aged("0", after), 0, 4},
		{"both cut off", aged("2.5", after), aged("2.5", before), 3, 4},
		{"one cut off, one away", aged("2.5", after), map[string]answer{api.ClusterShow: refuse(api.CodeNoQuorum)}, 3, 4},
		{"older first", aged("0", before), aged("0", after), 4, 4},
		{"older only", aged("0", before), aged("0", before), 4, 0},
		{"of a former incarnation", aged("0", former), aged("0", after), 4, 4},
	} {
		first, second := start(t, test.first), start(t, test.second)
		c := dial(t, client.Config{Addresses: []string{first.address(), second.address()}, Members: []string{first.fingerprint, second.fingerprint},
			Cluster: after.ID, Incarnation: 2, Changes: test.known})
		got, err := c.Refresh(t.Context())
		switch {
		case test.want == 0 && (!errors.Is(err, client.ErrOlder) || c.Addresses()[0] != first.address()):
			t.Errorf("%s: %v, asks %v", test.name, err, c.Addresses())
		case test.want != 0 && (err != nil || got.Changes != test.want || c.Addresses()[0] != "127.0.0.1:1"):
			t.Errorf("%s: change %d, %v, asks %v", test.name, got.Changes, err, c.Addresses())
		}
	}
}

func TestWrongTypesAreRefusedHere(t *testing.T) {
	c := dial(t, client.Config{Addresses: []string{closed(t)}, Members: []string{strings.Repeat("0", 64)}})
	for _, bad := range []func() error{
		func() error { _, err := c.Do(t.Context(), "no.such", nil, nil); return err },
		func() error { _, err := c.Do(t.Context(), api.KeySign, api.MACRequest{}, nil); return err },
		func() error { _, err := c.Do(t.Context(), api.KeySign, nil, nil); return err },
		func() error { _, err := c.Do(t.Context(), api.SecretPIN, nil, nil); return err },
		func() error { _, err := c.Enter(t.Context(), api.SecretPIN, nil, []byte("648219")); return err },
	} {
		var silent *client.UnreachableError
		if err := bad(); err == nil || errors.As(err, &silent) {
			t.Errorf("%v", err)
		}
	}
	for _, config := range []client.Config{
		{}, {Addresses: []string{"a:1"}}, {Addresses: []string{"nohost"}, Members: []string{strings.Repeat("0", 64)}},
		{Addresses: []string{"a:1"}, Members: []string{"abc"}}, {Addresses: []string{"unix:"}}, {Addresses: []string{"unix:/a", "b:1"}},
	} {
		if _, err := client.New(config); err == nil {
			t.Errorf("%+v was accepted", config)
		}
	}
}

// A PIN is sent over the socket only once, even where the connection breaks.
func TestPINIsSentOnce(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	var mu sync.Mutex // protects bodies and fail
	var bodies [][][]byte
	fail := true
	mux := http.NewServeMux()
	mux.HandleFunc("POST /v1/secret/pin", func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		secrets, err := api.ReadSecrets(r.Body, 1)
		if err != nil {
			t.Error(err)
		}
		bodies = append(bodies, secrets)
		if fail {
			panic(http.ErrAbortHandler)
		}
		json.NewEncoder(w).Encode(api.Health{Ready: true})
	})
	server := &http.Server{Handler: mux}
	go server.Serve(l)
	t.Cleanup(func() { server.Close() })
	c := dial(t, client.Config{Addresses: []string{"unix:" + path}})
	_, err = c.Enter(t.Context(), api.SecretPIN, nil, []byte("648219"))
	mu.Lock()
	if err == nil || len(bodies) != 1 {
		t.Errorf("%v, sent %d times", err, len(bodies))
	}
	fail = false
	mu.Unlock()
	var health api.Health
	_, err = c.Enter(t.Context(), api.SecretPIN, &health, []byte("648219"))
	mu.Lock()
	defer mu.Unlock()
	if err != nil || !health.Ready || !bytes.Equal(bodies[1][0], []byte("648219")) {
		t.Errorf("%v, %+v", err, health)
	}
}
