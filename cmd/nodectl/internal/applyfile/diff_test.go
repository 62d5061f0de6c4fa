package applyfile

import (
	"crypto/ed25519"
	"crypto/x509"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func keyOfPerson(name string) api.OperatorKey {
	public, _ := x509.MarshalPKIXPublicKey(ed25519.NewKeyFromSeed(fmt.Appendf(nil, "%32s", name)).Public())
	return api.OperatorKey{Name: name, Public: public, Fingerprint: fsm.FingerprintOf(public).String()}
}

func clusterToCompare() *Cluster {
	alice, bob, carol, app := keyOfPerson("alice"), keyOfPerson("bob"), keyOfPerson("carol"), keyOfPerson("app")
	key := func(name, state string, clients ...string) api.Key {
		return api.Key{Name: name, Type: "aes-256", Usage: []api.Verb{api.VerbMAC}, Copies: 1, Clients: clients,
			Versions: []api.KeyVersion{{State: state, CreatedAt: time.Now().Add(-100 * 24 * time.Hour)}}}
	}
	return &Cluster{
		Approvals: 1, Operators: []api.OperatorKey{alice, bob}, Policy: api.Policy{Copies: 1},
		Clients: []api.Client{
			{Name: "app", Fingerprint: app.Fingerprint, Role: api.User, Prefixes: []string{"k"},
				Verbs: []api.Verb{api.VerbMAC}, Limits: []api.Limit{{Keys: "k", Count: 1, PerSeconds: 1, Used: 1}}},
			{Name: "carol", Fingerprint: carol.Fingerprint, Role: api.Approver, Public: carol.Public},
		},
		Keys: []api.Key{key("k", api.VersionEnabled, app.Fingerprint), key("old", api.VersionDestroyed)},
		Rules: []api.KeyRule{
			{Key: "k", Approvals: 1, Approvers: []api.OperatorKey{carol}, Clients: []string{"carol"}},
			{Key: "own", Approvals: 1, Approvers: []api.OperatorKey{alice}, ExcludesAsker: true},
		},
	}
}

func TestDiff(t *testing.T) {
	const app, carol = "app: {public: app, verbs: [mac], prefixes: [k]", "carol: {public: carol, role: approver}"
	for _, row := range [][2]string{ // a file, and the beginning of its error or all its changes
		{"clients: {" + app + "}}", "[]"},
		{"clients: {}", "[]"},
		{"clients: {" + app + ", limits: {k: {rate: 1/s}, x: none}}}", "[]"},
		{"keys: {k: {type: aes-256, copies: 1, labels: {}}}\nrules: {k: {approvals: 1, approvers: [carol]}}", "[]"},
		{"clients: {" + app + ", limits: {k: none}}}", "[change client app]"},
		{"keys: {k: {type: aes-256, rotate-every: 200d}}", "[change key k]"},
		{"keys: {k: {type: aes-256, rotate-every: 90d}}", "[change key k a rotation of key k falls due at once]"},
		{"policy: {copies: 2}\nkeys: {k: {type: aes-256, copies: 1}}", "[change the policy change key k]"},
		{"clients: {" + app + "}}\nrules: {k: none} # prune", "[remove client carol remove the rule of key k]"},

		{"policy: {approvals: 3}", "line 1: policy.approvals: want at most 2"},
		{"policy: {copies: 4}", "line 1: policy.copies: want at most 3"},
		{"keys:\n  k:\n    type: aes-128", "line 3: keys.k.type: the key has aes-256"},
		{"keys: {k: {type: aes-256, usage: [encrypt]}}", "line 1: keys.k.usage: the key has"},
		{"keys: {k: {type: aes-256, legacy: true}}", "line 1: keys.k.legacy: the key has"},
		{"keys: {old: {type: aes-256}}", "line 1: keys.old: the key is deleted"},
		{"keys: {n: {type: rsa-1024, legacy: true}}", "line 1: keys.n.type: rsa-1024 needs"},
		{"keys: {k: {type: aes-256, clients: [" + fingerprintOf("x") + "]}}", "line 1: keys.k.clients: nobody"},
		{"clients: {" + carol + "} # prune", "clients: without those that the file removes, nobody could use key k"},
		{"clients: {" + app + "}} # prune", "clients: without the approvers"},
		{"clients: {n: {public: app, role: auditor}}", "line 1: clients.n.public: client app has this key"},
		{"clients: {n: {public: bob, role: auditor}}", "line 1: clients.n.public: this is the key of an operator"},
		{"clients: {n: {fingerprint: " + fingerprintOf("x") + ", role: auditor}}",
			"line 1: clients.n.public: the client"},
		{"clients: {app: {public: n, verbs: all, prefixes: [k]}}", "line 1: clients.app.limits: it replaces"},
		{"clients: {" + app + ", limits: {x: {rate: 1/s}}}}", "line 1: clients.app.limits.x: the client may use no"},
		{"clients: {" + app + ", limits: {k: {days: mon, zone: Mars}}}}", "line 1: clients.app.limits.k.zone: unknown"},
		{"rules: {n: {approvals: 1, approvers: [app]}}", "line 1: rules.n.approvers: app is no operator"},
		{"rules: {n: {approvals: 1, approvers: [bob=" + fingerprintOf("x") + "]}}",
			"line 1: rules.n.approvers: bob has"},
		{"rules: {n: {approvals: 2, approvers: [alice, bob], exclude-asker: true}}",
			"line 1: rules.n.approvals: no op"},
		{"rules: {own: none}", "line 1: rules.own: this change needs"},
		{"clients: {carol: {public: n, role: approver}}\nrules: {k: none}", "line 2: rules.k: this change needs"},
	} {
		f, err := Parse([]byte(row[0]+"\nversion: 1"), func(name string) ([]byte, error) {
			return keyOfPerson(name).Public, nil
		})
		if err != nil {
			t.Fatal(row[0], err)
		}
		d := diff{
			file: f, cluster: clusterToCompare(), caller: keyOfPerson("alice").Fingerprint,
			status: api.Status{CommandVersion: fsm.CommandVersion, Members: make([]api.Member, 3)},
			prune:  strings.HasSuffix(row[0], "# prune"),
		}
		err = d.compute()
		var texts []string
		for _, change := range d.changes {
			texts = append(texts, strings.TrimSpace(change.Explain().Text+" "+change.Explain().Final))
		}
		if err == nil && fmt.Sprint(texts) != row[1] || err != nil && !strings.HasPrefix(err.Error(), row[1]) {
			t.Errorf("%s: %v, %v", row[0], texts, err)
		}
	}
}

func TestApplyingAnExportChangesNothing(t *testing.T) {
	for seed := range uint64(200) {
		c, f := randomCluster(rand.New(rand.NewPCG(seed, 0)))
		if c.Operators = make([]api.OperatorKey, c.Approvals); !*c.Policy.DualControl {
			c.Policy.DualControl = nil // as nodes report it
		}
		for i, key := range c.Keys {
			c.Keys[i].AbsentClients = slices.DeleteFunc(slices.Clone(key.Clients), func(f string) bool {
				return slices.ContainsFunc(c.Clients,
					func(c api.Client) bool { return c.Fingerprint == f && c.Role == api.User })
			})
		}
		if d := (diff{file: f, cluster: c, prune: true}); d.compute() != nil || d.changes != nil {
			t.Fatalf("seed %d: %v, %+v", seed, d.compute(), d.changes)
		}
	}
}
