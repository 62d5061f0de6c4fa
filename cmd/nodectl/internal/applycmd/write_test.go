package applycmd

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Texts that mean something else in YAML, or in the file. The names are sorted.
var (
	oddNames = strings.Fields("0 007 0x1f 1e3 2026-01-01 5m all any app no none null true version")
	oddTexts = append(strings.Fields(`<< ~ * & ! # : - ? | > ' " \ { ] , = --- 1:30 .inf ü 🔑 no`),
		" ", "\u00a0", "\u2028", "\u2029", "\ufeff", "\ufffd", "\uffff", strings.Repeat("a  b ", 4))
)

func some[T ~string](r *rand.Rand, least int, from []T) []T {
	for {
		chosen := slices.DeleteFunc(slices.Clone(from), func(T) bool { return r.IntN(3) > 0 })
		if len(chosen) >= least {
			return chosen
		}
	}
}

func oddText(r *rand.Rand, least int) (text string) {
	for range least + r.IntN(3) {
		text += oddTexts[r.IntN(len(oddTexts))]
	}
	return text
}

func fingerprintOf(name string) string { return fsm.FingerprintOf([]byte(name)).String() }

func randomLimit(r *rand.Rand, keys string) api.Limit {
	l := api.Limit{Keys: keys}
	if r.IntN(2) == 0 {
		times := some(r, 2, []string{"00:00", "00:01", "10:00", "23:59", "24:00"})
		l.Hours = &api.Hours{From: times[0], Until: times[1], Zone: "Etc/GMT+1"}
		l.Hours.Days = some(r, 0, []string{"mon", "wed", "sun"})
	}
	if l.Hours == nil || r.IntN(2) == 0 {
		l.Count, l.PerSeconds = 1+r.Int64N(fsm.MaxUseCount), 1+r.Int64N(366*86400)
	}
	return l
}

func randomClient(r *rand.Rand, name string) (api.Client, Client) {
	c := api.Client{Name: name, Role: api.Auditor, Fingerprint: fingerprintOf(name)}
	var limits []Limit
	if name == "app" {
		c.Role, c.Public, c.Fingerprint = api.Approver, samplePublic(), fsm.FingerprintOf(samplePublic()).String()
	} else if r.IntN(4) > 0 {
		c.Role, c.Verbs, c.Prefixes = api.User, some(r, 1, api.Verbs()), some(r, 1, append([]string{""}, oddNames...))
		for _, keys := range some(r, 0, []string{"*", "007", "db/*", "none"}) {
			l := randomLimit(r, keys)
			c.Limits, limits = append(c.Limits, l), append(limits, Limit{Limit: l})
		}
	}
	var ends *time.Time
	if kind := r.IntN(4); c.Role == api.User && kind == 0 {
		c.Auth, ends = api.AuthToken, &time.Time{}
	} else if c.Role == api.User && kind == 1 {
		c.Auth, c.Login = api.AuthLogin, &api.LoginBinding{Issuer: name, Audience: oddText(r, 1),
			Claims: map[string]string{oddText(r, 1): oddText(r, 1)}, JWKSURL: "https://issuer.test/?a=b#c"}
		if r.IntN(2) == 0 { // in any order
			c.Login.JWKSURL, c.Login.Keys = "", [][]byte{keyOfPerson(name).Public, keyOfPerson("x").Public}
		} else if l := c.Login; r.IntN(2) == 0 {
			l.JWKSURL, l.DiscoveryURL, l.SessionSeconds = "", l.JWKSURL, 60+r.Int64N(fsm.MaxSessionSeconds-59)
			l.ClaimPatterns = map[string][]string{"/a/groups": some(r, 1, []string{"*@a", "007", "a, b: *", "null"})}
			if r.IntN(2) == 0 {
				clear(l.Claims)
			}
		}
		c.Fingerprint = (*fsm.LoginBinding)(c.Login).Fingerprint().String()
	}
	if r.IntN(3) == 0 { // in the past or the future
		ends = new(time.UnixMilli(1 + r.Int64N(4e12)).UTC())
		c.EndsAt = ends
	}
	defaultSession := c.Login != nil && c.Login.SessionSeconds == 0
	return c, Client{Place{}, name, c.Fingerprint, c.Public, c.Role, c.Prefixes, c.Verbs, limits, c.Auth, c.Login, ends, nil, defaultSession}
}

func randomKey(r *rand.Rand, name string, policy api.Policy) (api.Key, Key) {
	keyType := hsm.KeyTypes()[r.IntN(len(hsm.KeyTypes()))]
	k := api.Key{
		Name: name, Type: string(keyType), Legacy: keyType.Legacy(), Copies: 1 + r.IntN(3), Clients: []string{},
		Labels: map[string]string{}, RotateEverySeconds: r.Int64N(2) * (3600 + r.Int64N(1e8)),
		Versions: []api.KeyVersion{{State: api.VersionDisabled}, {State: api.VersionDestroyed}},
	}
	for _, verb := range some(r, 1, fsm.SupportedVerbs(keyType).Names()) {
		k.Usage = append(k.Usage, api.Verb(verb))
	}
	for _, client := range some(r, 0, []string{"007", "any", "removed"}) {
		k.Clients = append(k.Clients, fingerprintOf(client))
	}
	slices.Sort(k.Clients)
	for range r.IntN(5) {
		k.Labels[oddText(r, 1)] = oddText(r, 0)
	}
	want := Key{Name: name, Type: k.Type, Usage: k.Usage, Labels: k.Labels, Clients: k.Clients, RotateEverySeconds: &k.RotateEverySeconds}
	if k.Legacy {
		want.Legacy = &k.Legacy
	}
	if k.Copies != policy.Copies {
		want.Copies = &k.Copies
	}
	return k, want
}

// randomCluster returns a cluster, and what its export must mean.
func randomCluster(r *rand.Rand) (*Cluster, *File) {
	p := api.Policy{
		Copies: 1 + r.IntN(3), Threshold: r.IntN(16), StaleForSeconds: r.Int64N(3) * 1800,
		DeleteAfterSeconds: 1 + r.Int64N(1e8), DualControl: new(r.IntN(2) == 0),
		Legacy: some(r, 0, []string{"ecdsa-p192", "rsa-1024"}),
	}
	if r.IntN(2) == 0 {
		p.RequireAudit = new(true)
	}
	deleted := api.Key{Name: "gone",
		Versions: []api.KeyVersion{{State: api.VersionDestroyed}, {State: api.VersionPending}}}
	c := &Cluster{Approvals: 1 + r.IntN(32), Policy: p, Keys: []api.Key{deleted}}
	f := &File{Clients: []Client{}, Keys: []Key{}, Rules: []Rule{}, Policy: Policy{
		Place{}, &c.Approvals, &p.Copies, &p.Threshold, &p.StaleForSeconds, &p.DeleteAfterSeconds,
		p.Legacy, p.DualControl, p.RequireAudit,
	}}
	for _, name := range some(r, 0, oddNames) {
		client, want := randomClient(r, name)
		c.Clients, f.Clients = append(c.Clients, client), append(f.Clients, want)
	}
	for _, name := range some(r, 0, oddNames) {
		key, want := randomKey(r, name, p)
		c.Keys, f.Keys = append(c.Keys, key), append(f.Keys, want)
	}
	for _, key := range some(r, 0, oddNames) {
		rule := api.KeyRule{Key: key, Approvals: 1 + r.IntN(2), ExcludesAsker: r.IntN(2) == 0}
		want := Rule{Key: key, Approvals: rule.Approvals, ExcludesAsker: rule.ExcludesAsker}
		for _, name := range some(r, rule.Approvals, oddNames) {
			rule.Approvers = append(rule.Approvers, api.OperatorKey{Name: name, Fingerprint: fingerprintOf(name)})
			want.Approvers = append(want.Approvers, Approver{name, fingerprintOf(name)})
		}
		c.Rules, f.Rules = append(c.Rules, rule), append(f.Rules, want)
	}
	return c, f
}

func TestExportIsReadBackUnchanged(t *testing.T) {
	for seed := range uint64(200) {
		c, want := randomCluster(rand.New(rand.NewPCG(seed, 0)))
		content, err := c.Export(seed%4 == 0)
		if err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		if got, err := parse(string(content)); meaning(got) != meaning(want) {
			t.Fatalf("seed %d: %v\n got %s\nwant %s\n%s", seed, err, meaning(got), meaning(want), content)
		}
	}
}

func clusterWithKeys(count int) *Cluster {
	c := &Cluster{Approvals: 1, Policy: api.Policy{Copies: 1}}
	for i := range count {
		c.Keys = append(c.Keys, api.Key{
			Name: fmt.Sprint("tenants/key-", i), Type: "ecdsa-p256", Usage: []api.Verb{"sign", "verify"},
			Versions: []api.KeyVersion{{State: api.VersionEnabled}},
		})
	}
	return c
}

func TestExportThatCouldNotBeReadIsRefused(t *testing.T) {
	c := clusterWithKeys(1)
	c.Keys[0].Labels = map[string]string{"a": strings.Repeat("x", MaxBytes)}
	if _, err := c.Export(true); err != errTooLong {
		t.Error(err)
	}
}

func BenchmarkExportAndParse(b *testing.B) {
	for _, count := range []int{1000, 10_000, 100_000} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			c := clusterWithKeys(count)
			for b.Loop() {
				content, err := c.Export(false)
				if err == nil {
					_, err = parse(string(content))
				}
				if err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
