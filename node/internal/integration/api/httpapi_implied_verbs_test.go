package api_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cluster/impliedverbs"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The search in the index and the check of given keys must both find exactly the expected keys.
func TestWhichVerbsImplyOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		listed := clustertest.AddUser(f, "listed", []string{"only/"}, fsm.AllVerbs).Fingerprint
		for _, spec := range []node.KeySpec{
			{Name: "a/aes", Type: hsm.AES256},
			{Name: "a/gcm", Type: hsm.AES256, Usage: fsm.Encrypt | fsm.Decrypt},
			{Name: "a/cmac", Type: hsm.AES256, Usage: fsm.MAC},
			{Name: "a/hmac", Type: hsm.HMAC256},
			{Name: "a/rsa", Type: hsm.RSA2048},
			{Name: "a/legacy", Type: hsm.RSA2048, Legacy: true},
			{Name: "a/oaep", Type: hsm.RSA2048, Legacy: true, Usage: fsm.Encrypt | fsm.Decrypt},
			{Name: "b/1", Type: hsm.AES256}, {Name: "b/2", Type: hsm.AES256},
			{Name: "b/3", Type: hsm.AES256}, {Name: "b/4", Type: hsm.AES256},
		} {
			_, err := m.CreateKey(t.Context(), spec)
			clustertest.Must(t, err)
		}
		clustertest.Call(f.Cluster, m, api.KeyCreate,
			api.KeyCreateRequest{Name: "only/aes", Type: "aes-256", Clients: []string{listed.String()}}, new(api.Key))

		view, other := m.View(), dkek.Fingerprint{1}
		for name, c := range map[string]struct {
			client fsm.Client
			want   string
		}{
			"mac":           {fsm.Client{Prefixes: []string{"a/"}, Verbs: fsm.MAC | fsm.Encrypt}, "a/aes"},
			"decrypt":       {fsm.Client{Prefixes: []string{"a/"}, Verbs: fsm.Decrypt | fsm.MAC}, "a/legacy, a/rsa"},
			"sign":          {fsm.Client{Prefixes: []string{"a/"}, Verbs: fsm.Sign}, "a/legacy"},
			"all verbs":     {fsm.Client{Prefixes: []string{""}, Verbs: fsm.AllVerbs}, ""},
			"harmless":      {fsm.Client{Prefixes: []string{""}, Verbs: fsm.Encrypt | fsm.Verify | fsm.List}, ""},
			"many keys":     {fsm.Client{Prefixes: []string{"b/"}, Verbs: fsm.MAC}, "b/1, b/2, b/3 and others"},
			"overlap":       {fsm.Client{Prefixes: []string{"a/", "a/aes"}, Verbs: fsm.MAC}, "a/aes"},
			"expired":       {fsm.Client{Prefixes: []string{""}, Verbs: fsm.MAC, Ends: 1}, ""},
			"login":         {fsm.Client{Prefixes: []string{"a/"}, Verbs: fsm.MAC, Auth: fsm.AuthLogin}, "a/aes"},
			"listed":        {fsm.Client{Prefixes: []string{"only/"}, Verbs: fsm.MAC, Fingerprint: listed}, "only/aes"},
			"not listed":    {fsm.Client{Prefixes: []string{"only/"}, Verbs: fsm.MAC, Fingerprint: other}, ""},
			"listed login":  {fsm.Client{Prefixes: []string{"only/"}, Verbs: fsm.MAC, Fingerprint: listed, Auth: fsm.AuthLogin}, ""},
			"no such names": {fsm.Client{Prefixes: []string{"c"}, Verbs: fsm.MAC}, ""},
		} {
			clients := slices.Values([]*fsm.Client{&c.client})
			got := impliedverbs.ForClients(view, clients, view.Time())
			found := len(got) == 1 && strings.Contains(got[0], " key "+c.want+". ")
			if (c.want == "" && got != nil) || (c.want != "" && !found) {
				t.Errorf("%s: got %q, want the keys %q", name, got, c.want)
			}
			if given := impliedverbs.ForKeys(slices.Collect(view.Keys("", "")), clients, view.Time()); !slices.Equal(given, got) {
				t.Errorf("%s: ForKeys returned %q, but ForClients %q", name, given, got)
			}
		}
	})
}

func TestTheStatusBoundsItsWarningsOfImpliedVerbs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		for i := range 8 {
			clustertest.AddUser(f, fmt.Sprint("tagger-", i), []string{""}, fsm.MAC)
		}
		f.Create(f.Leader(), "data", hsm.AES256)
		_, text := clustertest.StatusOn(f.Cluster, f.Follower(), api.TopicWeakness)
		if strings.Count(text, "key data") != 5 || !strings.Contains(text, "3 more warnings") {
			t.Errorf("want five warnings and a count of the rest, got:\n%s", text)
		}

		// A client must not learn about the other clients.
		reader := clustertest.AddBrowser(t, f.Cluster, clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key), api.Auditor)
		if key := clustertest.Decode[api.Key](t, reader.Get(f.Leader(), "/v1/key?key=data")); key.Warnings != nil {
			t.Errorf("a client received %q", key.Warnings)
		}

		f.Destroy(f.Leader(), "data")
		if _, text := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicWeakness); strings.Contains(text, "tagger") {
			t.Errorf("after the key's destruction:\n%s", text)
		}
	})
}

func TestApproversOfAClientSeeItsImpliedVerbs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Operators: 2, Approvals: 2, Policy: node.Policy{DualControl: true}})
		f.Create(f.Members[0], "data", hsm.AES256)
		operator := clustertest.Dial(f.Cluster, f.Operators[0], f.Members[0])
		_, err := operator.ClientAdd(t.Context(), api.ClientAddRequest{
			Name: "tagger", Role: api.User, Fingerprint: dkek.Fingerprint{1}.String(),
			Prefixes: []string{""}, Verbs: []api.Verb{api.VerbMAC},
		})
		if !errors.Is(err, &api.Error{Code: api.CodeUnapproved}) {
			t.Fatalf("want a request for approvals, got %v", err)
		}
		open, err := operator.CeremonyList(t.Context(), api.CeremonyListQuery{Open: true})
		clustertest.Must(t, err)
		if len(open.Ceremonies) != 1 || !strings.Contains(fmt.Sprint(open.Ceremonies[0].Warnings), "key data") {
			t.Errorf("want one ceremony that warns of key data, got %+v", open.Ceremonies)
		}
	})
}
