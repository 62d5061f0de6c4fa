package client_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// stubbed returns a client whose requests go to handler, without a connection.
func stubbed(t *testing.T, handler http.HandlerFunc, addresses ...string) *client.Client {
	zeros := strings.Repeat("0", 64)
	c := dial(t, client.Config{Addresses: addresses, Members: []string{zeros}, Cluster: zeros[:32]})
	c.SetAliveTimeout(time.Hour, time.Hour)
	c.SetTransport(elsewhere(func(r *http.Request) (*http.Response, error) {
		w := httptest.NewRecorder()
		handler(w, r)
		return w.Result(), nil
	}))
	return c
}

// filled returns a struct of the type of zero, whose strings and numbers are not zero.
func filled(zero any) any {
	value := reflect.New(reflect.TypeOf(zero)).Elem()
	for i := range value.NumField() {
		switch field := value.Field(i); {
		case field.Kind() == reflect.String:
			field.SetString("x")
		case field.CanInt():
			field.SetInt(7)
		case field.CanUint():
			field.SetUint(7)
		}
	}
	return value.Interface()
}

func TestEveryRouteHasItsMethod(t *testing.T) {
	var source []byte
	files, _ := filepath.Glob("../api/routes*.go")
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		source = append(source, content...)
	}
	for _, route := range api.Routes() {
		constant := regexp.MustCompile(`\t(\w+) += "` + regexp.QuoteMeta(route.Name) + `"`).FindSubmatch(source)
		if constant == nil {
			t.Fatalf("node/api/routes*.go has no constant for the route %s", route.Name)
		}
		t.Run(route.Name, func(t *testing.T) { checkMethod(t, string(constant[1]), route) })
	}
}

// checkMethod calls a method with the types of its route, and checks what it sends, returns and traces.
func checkMethod(t *testing.T, name string, route api.Route) {
	var traced []string
	in := []reflect.Value{reflect.ValueOf(client.WithTrace(t.Context(), func(route string) func(client.Answer, error) {
		traced = append(traced, route)
		return nil
	}))}
	pass := func(argument any) { in = append(in, reflect.ValueOf(argument)) }
	var query string
	var body []byte
	var got, want any = nil, []byte("raw")
	answer := []byte("raw")
	if route.Response != nil {
		want = filled(route.Response)
		answer, _ = json.Marshal(want)
	}
	switch {
	case route.Name == api.Random:
		pass(3)
		query, want = "bytes=3", []byte("raw")
		answer, _ = json.Marshal(api.RandomResponse{Random: []byte("raw")})
	case route.Name == api.ClusterBackup, route.Name == api.RestoreLog, route.Name == api.RestoreBackup:
		pass(func(r io.Reader) (err error) { got, err = io.ReadAll(r); return err })
	case route.Request != nil:
		pass(filled(route.Request))
		body, _ = json.Marshal(filled(route.Request))
	case route.Query != nil:
		pass(filled(route.Query))
		query = api.EncodeQuery(filled(route.Query)).Encode()
	case route.Secrets != nil:
		var secrets [][]byte
		for _, secret := range route.Secrets {
			pass([]byte(secret))
			secrets = append(secrets, []byte(secret))
		}
		body, _ = api.EncodeSecrets(secrets...)
	}
	c := stubbed(t, func(w http.ResponseWriter, r *http.Request) {
		sent, _ := io.ReadAll(r.Body)
		if r.Method+" "+r.URL.Path != route.Pattern() || r.URL.RawQuery != query || !bytes.Equal(sent, body) {
			t.Errorf("sent %s %s %q, want %s?%s %q", r.Method, r.URL, sent, route.Pattern(), query, body)
		}
		w.Write(answer)
	}, "unix:"+t.TempDir()+"/socket")
	method := reflect.ValueOf(c).MethodByName(name)
	if !method.IsValid() {
		t.Fatalf("Client lacks %s: run make generate, or write it if the route has no Response", name)
	}
	out := method.Call(in)
	if len(out) == 2 {
		got = out[0].Interface()
	}
	if err := out[len(out)-1]; !err.IsNil() || !reflect.DeepEqual(got, want) {
		t.Errorf("got %#v, %v, want %#v", got, err, want)
	}
	if !slices.Equal(traced, []string{route.Name}) {
		t.Errorf("traced %q", traced)
	}
}

func TestTraceGetsOneResultForEachRequestOfTheCaller(t *testing.T) {
	c := stubbed(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Host == "a:1" || r.URL.Path == "/v1/policy" {
			w.WriteHeader(http.StatusServiceUnavailable)
			json.NewEncoder(w).Encode(api.Error{Code: api.CodeUnavailable})
			return
		}
		w.Header().Set(api.HeaderNode, "b")
		w.Header().Set(api.HeaderStateAge, "2")
		io.WriteString(w, `{"audit_pending": true, "state": "done"}`)
	}, "a:1", "b:1")
	var answers []client.Answer
	var last error
	ctx := client.WithTrace(t.Context(), func(string) func(client.Answer, error) {
		return func(answer client.Answer, err error) { answers, last = append(answers, answer), err }
	})
	c.ClientRemove(ctx, api.ClientRemoveRequest{})
	c.ClientSet(ctx, api.ClientSetRequest{})
	c.KeyDisable(ctx, api.KeyRequest{})
	c.CeremonyDeny(ctx, api.CeremonySignRequest{})

	// These are not traced.
	c.WhoAmI(client.WithTrace(ctx, nil))
	c.Refresh(ctx)
	c.FollowKeys(ctx, []api.Endpoint{{Fingerprint: "old"}}, []api.Endpoint{{Fingerprint: "new"}})

	change := client.Answer{Node: "b", StateAge: 2 * time.Second, AuditPending: true}
	ceremony := change
	ceremony.CeremonyState = api.CeremonyDone
	if want := []client.Answer{change, change, change, ceremony}; !slices.Equal(answers, want) {
		t.Errorf("traced %+v, want %+v", answers, want)
	}
	if _, err := c.PolicyShow(ctx); err == nil || !errors.Is(last, err) {
		t.Errorf("returned %v, traced %v", err, last)
	}
}
