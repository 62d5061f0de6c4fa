package applycmd

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestDiffChangesALoginInPlace(t *testing.T) {
	entry := func(name, sub, host string) string {
		return fmt.Sprintf("%s: {verbs: all, prefixes: [n], login: "+
			"{issuer: i, audience: a, claims: {sub: %s}, jwks-url: 'https://%s'}},", name, sub, host)
	}
	for _, row := range []struct {
		clients, want string
	}{
		{entry("ci", "s", "now"), ""},
		{entry("ci", "s", "next"), "change client ci;"},
		{entry("ci", "s", "first"), "change client ci;"},
		{entry("ci", "other", "next"), "remove client ci;add client ci;"},
		{entry("ci", "s", "next") + entry("x", "s", "now"), "remove client ci;add client ci;add client x;"},
		{entry("x", "s", "now"), "client ci already uses this login"},
	} {
		ci := api.Client{Name: "ci", Role: api.User, Auth: api.AuthLogin, Prefixes: []string{"n"}, Verbs: api.Verbs(),
			Login: &api.LoginBinding{Issuer: "i", Audience: "a", Claims: map[string]string{"sub": "s"}, JWKSURL: "https://first"}}
		ci.Fingerprint = fileFingerprint(ci)
		ci.Login.JWKSURL = "https://now"
		file, err := parse("clients: {" + row.clients + "}\nversion: 1")
		if err != nil {
			t.Fatal(err)
		}
		d := diff{file: file, cluster: clusterToCompare()}
		d.cluster.Clients = append(d.cluster.Clients, ci)
		got, err := "", d.compute()
		for _, change := range d.changes {
			got += change.Explain().Text + ";"
		}
		if err == nil && got != row.want || err != nil && (row.want == "" || !strings.Contains(err.Error(), row.want)) {
			t.Errorf("%+v: %s %v", row, got, err)
		}
	}
}
