package applycmd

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
	"github.com/keycustodian/keycustodian/node/operator"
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
		{"keys: {k: {type: aes-256, rotate-every: 90d}}", "[change key k key k becomes due for rotation immediately]"},
		{"policy: {copies: 2}\nkeys: {k: {type: aes-256, copies: 1}}", "[change the policy change key k]"},
		{"clients: {" + app + "}}\nrules: {k: none} # prune", "[remove client carol remove the approval rule of key k]"},

		{"rules: {own: {approvals: 1, approvers: [alice]}}", "[]"}, // exclude-asker stays, and the rule has no key
		{"keys: {n: {type: aes-256}}\nrules: {n: {approvals: 1, approvers: [bob]}}",
			"[set the approval rule of key n create key n (aes-256, for encrypt,decrypt,mac)]"},

		{"rules: {n: {approvals: 1, approvers: [bob]}}", "line 1: rules.n: key n is neither in the file nor in the cluster"},
		{"rules: {own: {approvals: 1, approvers: [alice], exclude-asker: false}}", "line 1: rules.own: this change requires"},
		{"clients: {" + app + ", limits: {k: {days: mon}}}}", "line 1: clients.app.limits.k: hours and days require zone"},
		{"rules: {k: {approvals: 2, approvers: [alice, bob]}}", "line 1: rules.k.approvals: must be at most 1"},
		{"policy: {approvals: 2}\nrules: {k: {approvals: 2, approvers: [alice, bob]}}",
			"[change the policy set the approval rule of key k]"},
		{"policy: {approvals: 1}\nrules: {k: none} # strict", "line 1: policy.approvals: must be at least 2"},
		{"rules: {k: {approvers: [carol]}, own: {approvals: 1}}", "[]"}, // omitted settings stay
		{"rules: {k: {approvers: [bob, alice]}} # strict", "[]"},
		{"rules: {k: {approvers: [bob]}} # strict", "line 1: rules.k: 2 approvals require"},
		{"rules: {k: {approvers: [bob, carol]}}", "[set the approval rule of key k]"},
		{"rules: {k: {exclude-asker: true}}", "[set the approval rule of key k]"},
		{"rules: {old: {approvers: [bob]}}", "line 1: rules.old: a new rule requires"},
		{"rules: {old: {approvals: 1}}", "line 1: rules.old: a new rule requires"},
		{"policy: {approvals: 3}", "line 1: policy.approvals: must be at most 2"},
		{"policy: {copies: 4}", "line 1: policy.copies: must be at most 3"},
		{"keys:\n  k:\n    type: aes-128", "line 3: keys.k.type: cannot be changed on an existing key (currently aes-256)"},
		{"keys: {k: {type: aes-256, usage: [encrypt]}}", "line 1: keys.k.usage: cannot be changed"},
		{"keys: {k: {type: aes-256, legacy: true}}", "line 1: keys.k.legacy: cannot be changed"},
		{"keys: {old: {type: aes-256}}", "line 1: keys.old: the key is deleted"},
		{"keys: {n: {type: rsa-1024, legacy: true}}", "line 1: keys.n.type: rsa-1024 is a legacy key type"},
		{"keys: {k: {type: aes-256, clients: [" + fingerprintOf("x") + "]}}", "line 1: keys.k.clients: nobody"},
		{"clients: {" + carol + "} # prune", "clients: the file removes every client that can use key k"},
		{"clients: {" + app + "}} # prune", "clients: the file would leave too few approvers"},
		{"clients: {n: {public: app, role: auditor}}", "line 1: clients.n.public: client app already uses this key"},
		{"clients: {n: {public: bob, role: auditor}}", "line 1: clients.n.public: this key belongs to an operator"},
		{"clients: {n: {fingerprint: " + fingerprintOf("x") + ", role: auditor}}", "[add client n]"},
		{"clients: {n: {fingerprint: " + fingerprintOf("x") + ", role: approver}}",
			"line 1: clients.n.public: adding an approver"},
		{"clients: {app: {public: n, verbs: all, prefixes: [k]}}", "line 1: clients.app.limits: this client replaces"},
		{"clients: {" + app + ", limits: {x: {rate: 1/s}}}}", "line 1: clients.app.limits.x: the limit would have no effect"},
		{"clients: {" + app + ", limits: {kk: {rate: 1/s}}}}", "line 1: clients.app.limits.kk: key kk is neither"},
		{"clients: {" + app + ", limits: {kk*: {rate: 1/s}}}}", "[change client app]"},
		{"clients: {" + app + ", limits: {k: {days: mon, zone: Mars}}}}", "line 1: clients.app.limits.k.zone: unknown"},
		{"rules: {n: {approvals: 1, approvers: [app]}}", "line 1: rules.n.approvers: app is neither an operator"},
		{"rules: {n: {approvals: 1, approvers: [bob=" + fingerprintOf("x") + "]}}",
			"line 1: rules.n.approvers: wrong fingerprint for bob"},
		{"rules: {n: {approvals: 2, approvers: [alice, bob], exclude-asker: true}}",
			"line 1: rules.n.approvals: the rule could never be changed"},
		{"rules: {own: none}", "line 1: rules.own: this change requires"},
		{"clients: {carol: {public: n, role: approver}}\nrules: {k: none}", "line 2: rules.k: this change requires"},
		{"rules: {k: {approvals: 1, approvers: [carol]}} # ended", "[]"},
		{"rules: {k: none} # ended", "line 1: rules.k: this change requires"},
		{"clients: {" + carol + "}\nrules: {k: none} # ended", "line 2: rules.k: this change requires"},
		{"clients: {" + app + "}}\nrules: {k: none} # ended # prune", "line 2: rules.k: this change requires"},
		{"rules: {n: {approvals: 1, approvers: [bob, carol]}} # ended", "line 1: rules.n.approvers: client carol has expired"},
		{"clients: {carol: {public: carol, role: approver, ends: never}}\nrules: {k: none} # ended",
			"[change client carol remove the approval rule of key k]"},
	} {
		f, err := Parse([]byte(row[0]+"\nversion: 1"), func(name string) ([]byte, error) {
			return keyOfPerson(name).Public, nil
		})
		if err != nil {
			t.Fatal(row[0], err)
		}
		d := diff{
			file: f, cluster: clusterToCompare(), caller: keyOfPerson("alice").Fingerprint,
			status: api.Status{Members: make([]api.Member, 3)},
			prune:  strings.HasSuffix(row[0], "# prune"),
		}
		if carol := &d.cluster.Clients[1]; strings.Contains(row[0], "# ended") {
			carol.Ended, carol.EndsAt = true, new(time.Unix(1, 0))
		}
		if strings.HasSuffix(row[0], "# strict") {
			d.cluster.Approvals = 2
			d.cluster.Rules[0] = api.KeyRule{Key: "k", Approvals: 2, Approvers: d.cluster.Operators}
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

const sampleLogin = "login: {issuer: i, audience: a, claims: {sub: s}, issuer-keys: app.pub}"

func TestDiffOfTokensLoginsAndEnds(t *testing.T) {
	same, other := "auth: token, fingerprint: "+fingerprintOf("web"), "auth: token, fingerprint: "+fingerprintOf("x")
	const named, token = "keys: {n: {type: aes-256, clients: [web]}}", "kct1.0123456789abcdef0123"
	for _, row := range [][3]string{ // fields of the client web, more of the file, and a part of the error or changes
		{same, "", "0 changes"},
		{same + ", ends: 2020-01-01T01:00:00+01:00", "", "0 changes"},
		{same + ", ends: 2999-01-31", "", "ends: 2020-01-01T00:00:00Z -> 2999-01-31T00:00:00Z"},
		{same + ", ends: never", "", "-> never"},
		{same + ", ends: 2021-01-01", "", "ends: the expiry is in the past"},
		{same + ", ends: 90d", "", "ends: must be a date"},
		{same + ", ends: 0001-01-01", "", "ends: must be a date"},
		{same + ", role: approver", "", "role: a token client must have the user role"},
		{same + ", public: app.pub", "", "a token client cannot have a public key"},
		{same + ", " + sampleLogin, "", "not allowed with any other auth"},
		{same, named, "key n: client web authenticates with a token"},
		{other, "", "ends: a new token requires an expiry"},
		{other + ", ends: never", "", "2 changes"},
		{"fingerprint: " + fingerprintOf("web"), "", "auth: must be token, to match"},
		{"auth: token", "", "client new --token"},
		{"auth: token, fingerprint: " + token, "", "this is a secret token"},
		{"token: " + token, "", "unknown field"},
		{"public: app.pub", "", "this client replaces one that expires"},
		{sampleLogin + ", ends: never", "", `issuer: i audience: a claim: "sub" = "s" issuer's key: `},
		{sampleLogin + ", ends: never", named, "keys.n.clients: client web is a JWT login"},
		{sampleLogin + ", fingerprint: " + fingerprintOf("x"), "", "if you have changed the login, delete this line"},
		{"login: {issuer: i, audience: a, claims: {sub: s}}", "", "web.login: a login requires either"},
	} {
		d := diff{cluster: clusterToCompare()}
		d.cluster.Clients = append(d.cluster.Clients, api.Client{
			Name: "web", Fingerprint: fingerprintOf("web"), Role: api.User, Auth: api.AuthToken,
			Prefixes: []string{"n"}, Verbs: api.Verbs(), EndsAt: new(time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)),
		})
		var err error
		d.file, err = parse("clients: {web: {verbs: all, prefixes: [n], " + row[0] + "}}\n" + row[1] + "\nversion: 1")
		if err == nil {
			err = d.compute()
		}
		got := fmt.Sprint(len(d.changes), " changes")
		for _, change := range d.changes {
			got += fmt.Sprint(change.Explain())
		}
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, row[2]) || strings.Contains(got, token) {
			t.Errorf("%q: %s", row, got)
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

func TestLabelsOfTheProductStayUnlessTheFileNamesThem(t *testing.T) {
	const others = "pkcs11.label:x vault-deletion-allowed:x vault-min-decryption-version:x vault-min-encryption-version:x"
	var most []string
	for i := range fsm.MaxLabels {
		most = append(most, fmt.Sprintf("l%d: x", i))
	}
	for labels, want := range map[string]string{
		"vault-team: x":          "<nil>",
		"":                       "map[pkcs11.id:x " + others + "]",
		"a: b, pkcs11.id: 01":    "map[a:b pkcs11.id:01 " + others + "]",
		strings.Join(most, ", "): "line 1: keys.k.labels: the key would have",
	} {
		f, err := parse("keys: {k: {type: aes-256, labels: {" + labels + "}}}\nversion: 1")
		if err != nil {
			t.Fatal(err)
		}
		d := diff{file: f, cluster: clusterToCompare()}
		d.cluster.Keys[0].Labels = map[string]string{"pkcs11.id": "x", "vault-team": "x"}
		for label := range strings.FieldsSeq(others) {
			d.cluster.Keys[0].Labels[strings.TrimSuffix(label, ":x")] = "x"
		}
		got := fmt.Sprint(d.compute())
		for _, change := range d.changes {
			got = fmt.Sprint(change.(*operator.KeyChange).After.Labels)
		}
		if !strings.HasPrefix(got, want) {
			t.Errorf("%s: %s", labels, got)
		}
	}
}

func TestALimitKeepsItsOmittedSettings(t *testing.T) {
	for _, row := range [][2]string{ // the limit in the file, and the result
		{"{rate: 2/s}", "2 mon,tue 08:00-18:00 UTC"},
		{"{hours: 9-17}", "1 mon,tue 09:00-17:00 UTC"},
		{"{days: sat}", "1 sat 08:00-18:00 UTC"},
		{"{zone: Europe/Berlin}", "1 mon,tue 08:00-18:00 Europe/Berlin"},
		{"{rate: any}", "0 mon,tue 08:00-18:00 UTC"},
		{"{hours: any}", "1 mon,tue 00:00-24:00 UTC"},
		{"{days: any}", "1  08:00-18:00 UTC"},
		{"{days: mon-sun}", "1  08:00-18:00 UTC"},
		{"{hours: any, days: any}", "1"},
		{"{rate: any, hours: any, days: any}", ""},
		{"none", ""},
	} {
		for _, key := range []string{"app", "replacement"} {
			text := "clients: {app: {public: " + key + ", verbs: [mac], prefixes: [k], limits: {k: " + row[0] + "}}}\nversion: 1"
			f, err := Parse([]byte(text), func(name string) ([]byte, error) { return keyOfPerson(name).Public, nil })
			if err != nil {
				t.Fatal(row, err)
			}
			d := diff{file: f, cluster: clusterToCompare()}
			d.cluster.Keys = nil
			d.cluster.Clients[0].Limits[0].Hours = &api.Hours{Days: []string{"mon", "tue"}, From: "08:00", Until: "18:00", Zone: "UTC"}
			if err := d.compute(); err != nil {
				t.Fatal(row, err)
			}
			got := ""
			for _, l := range d.changes[len(d.changes)-1].(*operator.ClientChange).After.Limits {
				if got = fmt.Sprint(l.Count); l.Hours != nil {
					got += fmt.Sprintf(" %s %s-%s %s", strings.Join(l.Hours.Days, ","), l.Hours.From, l.Hours.Until, l.Hours.Zone)
				}
			}
			if got != row[1] {
				t.Errorf("%s with the key %s: got %q, want %q", row[0], key, got, row[1])
			}
		}
	}
}
