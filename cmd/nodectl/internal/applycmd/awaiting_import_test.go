package applycmd

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func TestARebuildLeavesKeysToTheirImport(t *testing.T) {
	f, err := parse(`keys:
  exported: {type: aes-256, usage: [mac], clients: any, rotate-every: none, labels: {}}
  plain: {type: aes-256}
  ruled: {type: aes-256}
rules: {ruled: {approvals: 1, approvers: [bob]}}
version: 1`)
	if err != nil {
		t.Fatal(err)
	}
	for _, row := range []struct {
		present, source, want string
		changes               int
		warns                 bool
	}{
		{"", "", "exported plain ruled", 1, false},
		{"plain", "a backup", "exported ruled", 1, false},
		{"other", "a backup", "exported ruled", 2, true},
		{"other", "", "exported", 3, false},
		{"plain", "", "", 3, false},
	} {
		d := diff{file: f, cluster: clusterToCompare()}
		versions := []api.KeyVersion{{State: api.VersionEnabled, Imported: row.source}}
		if d.cluster.Keys = nil; row.present != "" {
			d.cluster.Keys = []api.Key{{Name: row.present, Type: "aes-256", Versions: versions}}
		}
		if err := d.compute(); err != nil {
			t.Fatal(err)
		}
		d.skipKeysAwaitingImport()
		if !slices.Equal(d.toImport, strings.Fields(row.want)) || len(d.changes) != row.changes || d.mayBlockImport != row.warns {
			t.Errorf("%+v: %q, %d changes, warning %t", row, d.toImport, len(d.changes), d.mayBlockImport)
		}
	}
}

func TestHandWrittenKeysAreCreatedUnderAnImportedDKEK(t *testing.T) {
	f, err := parse(`keys: {plain: {type: aes-256}, ruled: {type: aes-256}}
rules: {ruled: {approvals: 1, approvers: [bob]}}
version: 1`)
	if err != nil {
		t.Fatal(err)
	}
	imported := api.Key{Name: "other", Versions: []api.KeyVersion{{State: api.VersionEnabled, Imported: "a backup"}}}
	for _, present := range [][]api.Key{nil, {imported}} {
		d := diff{file: f, cluster: clusterToCompare()}
		d.cluster.Keys = present
		if err := d.compute(); err != nil {
			t.Fatal(err)
		}
		d.skipKeysAwaitingImport()
		if len(d.toImport) != 0 || len(d.changes) != 3 || !d.mayBlockImport {
			t.Errorf("with %d keys: left out %q, %d changes, warning %t",
				len(present), d.toImport, len(d.changes), d.mayBlockImport)
		}
	}
}

func TestAnImportIsRecognisedAtAThresholdOfOne(t *testing.T) {
	t.Parallel()
	for _, imports := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.StartWith(t, 1, nodetest.Options{Blank: imports})
			if m := c.Leader(); imports {
				request := api.ImportDKEKRequest{At: []api.ImportPart{{Node: m.Name, Files: 1}}, KCV: dkek.KCV{1}.String()}
				if _, err := m.Client().DKEKImport(t.Context(), request); err != nil {
					t.Fatal(err)
				}
			}
			remote := c.OperatorConfig(0).Client
			if got, err := hasImportedDKEK(t.Context(), remote, dkek.Single); got != imports || err != nil {
				t.Errorf("got %t, want %t: %v", got, imports, err)
			}
		})
	}
}

func TestARebuildGoesOnAfterApply(t *testing.T) {
	f, err := parse("policy: {stale-for: 5s}\nkeys: {new: {type: aes-256}}\nversion: 1")
	d := diff{file: f, cluster: clusterToCompare()}
	if d.cluster.Policy.Rebuilding = new(true); err != nil || d.compute() != nil {
		t.Fatal("the file is refused", err)
	}
	d.skipNewKeys(func(api.KeyCreateRequest) bool { return true })
	if len(d.changes) != 1 || len(d.toImport) != 1 || !describe.IsRebuilding(d.policy) {
		t.Errorf("%+v", d)
	}
}

func TestTokensOfOtherClustersAreNamed(t *testing.T) {
	id := func(b byte) string { return dkek.ClusterID{b}.String() }
	for want, ids := range map[string][]string{ // changes; foreign, doubtful and inherited tokens
		"2 [] [] []": {id(1), id(2)}, "0 [web] [] []": {id(3)}, "2 [] [web] [web]": {id(3), id(2)},
		"2 [] [] [web]": {id(2)},
	} {
		web := api.Client{Name: "web", Fingerprint: fingerprintOf("old"), Role: api.User, Auth: api.AuthToken,
			Prefixes: []string{"k"}, Verbs: api.Verbs()}
		c := &Cluster{Approvals: 1, Operators: []api.OperatorKey{keyOfPerson("alice")}, Policy: api.Policy{Copies: 1},
			Clients: []api.Client{web}, IDs: ids}
		content, _ := c.Export(false)
		f, err := parse(string(content))
		c.Clients[0].Fingerprint = fingerprintOf("new")
		d := diff{file: f, cluster: c, prune: true, status: api.Status{Cluster: api.Cluster{ID: id(1)}, RebuiltFrom: []string{id(2)}}}
		if err == nil {
			err = d.compute()
		}
		if got := fmt.Sprint(len(d.changes), d.foreignTokens, d.maybeForeignTokens, d.inheritedTokens()); got != want || err != nil {
			t.Errorf("got %s, want %s: %v", got, want, err)
		}
	}
}
