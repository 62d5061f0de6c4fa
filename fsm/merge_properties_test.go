package fsm_test

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// branch returns a lab that continues from the state of l on its own, with its own request IDs unless id is 0.
func (l *lab) branch(id uint64) *lab {
	b := *l
	b.machine, b.nodes, b.log, b.unchecked = fsm.MachineAt(l.machine.State()), slices.Clone(l.nodes), nil, true
	b.serial += id << 32
	return &b
}

// materialOf returns material that depends on the seed alone: an AES key if the name begins with "aes".
func (l *lab) materialOf(name, seed string) fsm.Material {
	m, sum := l.material(l.nodes[0]), sha256.Sum256([]byte(seed))
	m.Blob = append(m.KCV[:], sum[:]...)
	if strings.HasPrefix(name, "aes") {
		m.Public, m.Check = nil, sum[:16]
	} else {
		m.Public = newPerson(seed).public
	}
	return m
}

func (l *lab) createWith(name, seed string) *fsm.KeyCreate {
	b := &fsm.KeyCreate{Name: name, Type: hsm.Ed25519, Usage: fsm.Sign | fsm.Verify, Material: l.materialOf(name, seed)}
	if strings.HasPrefix(name, "aes") {
		b.Type, b.Usage = hsm.AES256, fsm.Encrypt|fsm.Decrypt
	}
	return b
}

func oneOf[T any](r *rand.Rand, values ...T) T { return values[r.IntN(len(values))] }

var mergedClients = []string{"app", "batch", "cron"}

// attempt applies a command of an operator or else of a node, either of which may be refused.
func (l *lab) attempt(body fsm.Body) {
	if result := l.apply(l.as(l.alice, l.nodes[0], body)); result.Err != nil {
		l.apply(l.as(l.nodes[0], l.nodes[0], body))
	}
}

func (l *lab) attemptCeremony(o *fsm.CeremonyRequest) {
	l.apply(l.as(l.nodes[0], l.nodes[0], l.openCommand(o, l.nodes[0])))
	for _, p := range []person{l.alice, l.bob} {
		l.apply(l.as(p, l.nodes[0], l.approving(o, p)))
	}
}

// randomSteps extends the history by commands of all kinds that matter to a merge.
func (l *lab) randomSteps(r *rand.Rand, steps int) {
	for range steps {
		if r.IntN(3) == 0 {
			l.randomAccessStep(r)
		} else {
			l.randomKeyStep(r)
		}
	}
}

func (l *lab) randomKeyStep(r *rand.Rand) {
	name, seed, state := oneOf(r, "aes", "db", "dB", "tls", "web"), fmt.Sprint(r.Uint64()), l.machine.State()
	key, ok := state.Key(name)
	if !ok {
		create := l.createWith(name, seed)
		create.RotateEvery = oneOf[int64](r, 0, 48*hour)
		l.attempt(create)
		return
	}
	version := oneOf(r, slices.Collect(state.Versions(key.ID))...)
	n := oneOf(r, 0, version.N, version.N)
	switch r.IntN(14) {
	case 0, 1, 2:
		l.attempt(&fsm.KeyRotate{Name: name, Material: l.materialOf(name, seed)})
	case 3, 4:
		l.attempt(&fsm.KeyState{Name: name, Version: n, Disable: r.IntN(2) == 0})
	case 5:
		l.attempt(&fsm.KeyDelete{Name: name, Version: n, After: hour})
	case 6:
		l.attempt(&fsm.KeyUndelete{Name: name, Version: n})
	case 7:
		l.attempt(&fsm.KeyDelete{Name: name, Version: version.N, After: 1})
		l.attempt(&fsm.Destroy{Items: []fsm.VersionRef{version.Ref()}})
	case 8:
		l.attempt(l.certify(name, version.N, seed, oneOf(r, "ca", "other ca")))
		l.attempt(l.issuing(name, oneOf(r, "1", "2", "3"), r.Int64N(9)))
		l.attempt(l.revoking(name, oneOf(r, "1", "1?", "2", "2?")))
		l.attempt(fsm.NewKeyAttest(version, hsm.Attestation{Format: "f", Statement: []byte(seed), Chain: []byte("card")}))
	case 9:
		l.attempt(&fsm.KeyEncrypted{Version: version.Ref(), Count: r.Uint64N(fsm.RotateAtEncryptions)})
		l.attempt(marked("mark", n, true))
	case 10:
		l.attempt(oneOf[fsm.Body](r, &fsm.KeyReserve{Name: name, Through: key.Next() + 2}, weak(l.nodes[0], "flaw", version.Ref())))
	case 11, 12:
		edit := fsm.KeyPolicyEdit{}
		for range 1 + r.IntN(2) {
			edit.Clients = append(edit.Clients, newPerson(oneOf(r, mergedClients...)).fingerprint())
		}
		policy, _ := edit.Apply(key.Policy)
		l.attemptCeremony(l.keyPolicyChange(name, policy))
	case 13:
		l.attemptCeremony(oneOf(r, l.ruleChange(name, 1, oneOf(r, l.alice, l.bob)), l.ruleChange(name, 0)))
	}
}

func (l *lab) randomAccessStep(r *rand.Rand) {
	add := addUser(oneOf(r, mergedClients...))
	switch r.IntN(9) {
	case 0, 1, 2:
		add.Verbs = oneOf(r, fsm.AllVerbs, fsm.Sign|fsm.Decrypt, fsm.Sign, fsm.Decrypt)
		add.Prefixes = []string{oneOf(r, "", "d", "db", "tls")}
		add.ValidFor = oneOf[int64](r, 0, 0, 100*hour)
		l.attempt(&fsm.ClientRemove{Fingerprint: add.Fingerprint})
		l.attempt(add)
	case 3:
		l.attempt(&fsm.ClientRemove{Fingerprint: add.Fingerprint})
	case 4, 5:
		limit := fsm.UseLimit{Keys: oneOf(r, "*", "db"), Count: 1 + r.Uint64N(3), Seconds: oneOf[uint64](r, 60, 60, 600)}
		l.attempt(&fsm.ClientLimit{Fingerprint: add.Fingerprint, Limit: limit})
	case 6:
		l.attempt(&fsm.DeviceLost{Serial: oneOf(r, "card-1", "card-2", ""), KCV: labKCV, Reason: "stolen"})
	case 7:
		l.attempt(&fsm.MemberRemove{Node: oneOf(r, l.nodes[1:]...).id})
	case 8:
		o := l.open(fsm.CeremonyOperatorChange, l.nodes[0])
		o.Proposal = &fsm.Proposal{Operators: operators(l.alice, l.bob, newPerson(oneOf(r, "carol", "dave"))), Approvals: 1}
		l.attemptCeremony(o)
	}
}

// forkedStates returns an ancestor, and states along three histories that continue it.
func forkedStates(l *lab, r *rand.Rand) []*fsm.View {
	l.randomSteps(r, 20)
	states := []*fsm.View{l.machine.State()}
	for id := range uint64(3) {
		b := l.branch(oneOf(r, 0, id+1, id+1)) // a retried request has the same ID in two histories
		for range 2 {
			b.randomSteps(r, 1+r.IntN(12))
			states = append(states, b.machine.State())
		}
	}
	return states
}

// mustMerge merges, and checks that the result is consistent.
func mustMerge(t testing.TB, base *fsm.View, options fsm.MergeOptions, evidence ...*fsm.View) (*fsm.View, *fsm.MergeReport) {
	t.Helper()
	merged, report, err := fsm.Merge(base, evidence, options)
	if err != nil {
		t.Fatal(err)
	}
	if err := fsm.CheckDerived(merged); err != nil {
		t.Fatal(err)
	}
	if err := merged.Validate(); err != nil {
		t.Fatal(err)
	}
	return merged, report
}

// checkPropertiesOfMerge merges the states of that many forked histories, and returns the kinds of effects that occurred.
func checkPropertiesOfMerge(t *testing.T, histories uint64) map[fsm.MergeEffectKind]bool {
	origins := []*lab{ready(t, 3), readyAt(t, 12, 3)}
	seen := map[fsm.MergeEffectKind]bool{}
	for seed := range histories {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r, l := rand.New(rand.NewPCG(seed, 0)), origins[seed%4/3].branch(0)
			l.t = t
			states := forkedStates(l, r)
			r.Shuffle(len(states), func(i, j int) { states[i], states[j] = states[j], states[i] })
			base, evidence := states[0], states[1:2+r.IntN(len(states)-1)]
			options := fsm.MergeOptions{DisableNewVersions: r.IntN(4) == 0}
			merged, report := mustMerge(t, base, options, evidence...)
			for _, effect := range report.Effects {
				seen[effect.Kind] = true
			}

			for _, source := range append(slices.DeleteFunc(slices.Clone(evidence), base.Contains), base) {
				checkClientsWithin(t, merged, source, base)
				checkKeysWithin(t, merged, source)
				checkMaterialRetained(t, merged, source, report)
			}
			checkMergeIsStable(t, base, evidence, options, merged)
			if err := fsm.CheckMergeRules(base, merged); err != nil {
				t.Error(err)
			}
			checkMergeIsSettled(t, merged, evidence)

			// Reinstating everything must return the base's access, and must lose nothing.
			reinstated, report := mustMerge(t, base, fsm.MergeOptions{ReinstateAll: true}, evidence...)
			checkReinstated(t, reinstated, base, report)
			for _, source := range slices.DeleteFunc(slices.Clone(evidence), base.Contains) {
				checkMaterialRetained(t, reinstated, source, report)
			}
		})
	}
	return seen
}

func TestPropertiesOfMergeBriefly(t *testing.T) { checkPropertiesOfMerge(t, 4) }

func TestPropertiesOfMerge(t *testing.T) {
	testtier.Long(t)
	seen := checkPropertiesOfMerge(t, 60)
	for _, kind := range []fsm.MergeEffectKind{
		fsm.MergeOperatorsChanged, fsm.MergeOperatorsForked, fsm.MergeMemberRemoved, fsm.MergeDeviceLost,
		fsm.MergeClientRemoved, fsm.MergeClientNarrowed, fsm.MergeRuleChanged, fsm.MergeKeyRestricted, fsm.MergeKeyDisabled,
		fsm.MergeVersionAdded, fsm.MergeVersionRevived, fsm.MergeVersionDisabled, fsm.MergeVersionDestroyed,
		fsm.MergeVersionWeak, fsm.MergeVersionConflicts,
	} {
		if !seen[kind] {
			t.Errorf("no history caused the effect %q", kind)
		}
	}
}

// checkClientsWithin checks that no client, member or device has more access in merged than in source.
func checkClientsWithin(t *testing.T, merged, source, base *fsm.View) {
	for client := range merged.Clients() {
		_, isInBase := base.Client(client.Fingerprint)
		wasRemoved := slices.ContainsFunc(source.RemovedClients(), func(c *fsm.RemovedClient) bool { return c.Fingerprint == client.Fingerprint })
		if !isInBase || wasRemoved {
			t.Errorf("client %s has come back", client.Name)
		}
		other, ok := source.Client(client.Fingerprint)
		if !ok {
			continue
		}
		outlives := other.Ends != 0 && (client.Ends == 0 || client.Ends > other.Ends)
		hasMoreKeys := slices.ContainsFunc(client.Prefixes, func(p string) bool { return !strings.HasPrefix(p, other.Prefixes[0]) })
		if client.Verbs&^other.Verbs != 0 || outlives || hasMoreKeys || !fsm.LimitsAtLeastAsStrict(client.Limits, other.Limits) {
			t.Errorf("%+v has more access than %+v", client, other)
		}
	}
	for removed := range source.RemovedMembers() {
		if _, ok := merged.Member(removed.ID); ok {
			t.Errorf("member %s has come back", removed.Name)
		}
	}
	for device := range source.FormerDevices() {
		isSame := func(d *fsm.FormerDevice) bool {
			return d.Serial == device.Serial && (d.Lost != "" || device.Lost == "")
		}
		if !slices.ContainsFunc(slices.Collect(merged.FormerDevices()), isSame) {
			t.Errorf("%+v is forgotten", device)
		}
	}
}

func isSameKeyVersion(a, b *fsm.Version) bool {
	return bytes.Equal(a.Material.Public, b.Material.Public) && bytes.Equal(a.Material.Check, b.Material.Check)
}

func countEnabled(v *fsm.View, key *fsm.Key) (count int) {
	for version := range v.Versions(key.ID) {
		if version.State == fsm.Enabled {
			count++
		}
	}
	return count
}

// checkKeysWithin checks that no key is more usable in merged than in source, and that no number will be reused.
func checkKeysWithin(t *testing.T, merged, source *fsm.View) {
	for key := range merged.Keys("", "") {
		other, ok := source.Key(key.Name)
		if ok && key.Next() < other.Next() {
			t.Errorf("%s would reuse the number %d", key.Name, key.Next())
		}
		if countEnabled(merged, key) == 0 {
			continue
		}
		if rule := source.Rule(key.Name); rule != nil {
			if !slices.ContainsFunc(slices.Collect(merged.Rules(key.Name, 0)), func(r *fsm.RuleRecord) bool { return bytes.Equal(r.Open, rule.Open) }) {
				t.Errorf("%s has escaped its rule %d", key.Name, rule.Number)
			}
		}
		if !ok || other.ID != key.ID {
			continue
		}
		if countEnabled(source, other) == 0 {
			t.Errorf("%s is usable again", key.Name)
		}
		for _, name := range mergedClients {
			if caller := newPerson(name).fingerprint(); merged.Admits(key.Policy, caller) && !source.Admits(other.Policy, caller) {
				t.Errorf("%s admits %s", key.Name, name)
			}
		}
		for version := range merged.Versions(key.ID) {
			old, ok := source.Version(key.ID, version.N)
			if ok && isSameKeyVersion(version, old) && version.State == fsm.Enabled && old.State != fsm.Enabled {
				t.Errorf("%s@%d was %s, and is enabled", key.Name, version.N, old.State)
			}
		}
	}
}

// checkMaterialRetained checks that each live version of source keeps its blob and its number, or is reported as lost.
func checkMaterialRetained(t *testing.T, merged, source *fsm.View, report *fsm.MergeReport) {
	for version := range source.AllVersions(fsm.VersionRef{}) {
		key, _ := source.KeyByID(version.Key)
		isLost := slices.ContainsFunc(report.Losses(), func(e fsm.MergeEffect) bool {
			return e.Name == key.Name && e.Version == version.N && e.Source == source.Digest()
		})
		kept, ok := merged.Version(version.Key, version.N)
		isKept := ok && isSameKeyVersion(kept, version) && bytes.Equal(kept.Material.Blob, version.Material.Blob)
		if !version.State.Live() {
			continue
		}
		if isKept == isLost {
			t.Errorf("%s@%d is kept: %v, and reported as lost: %v", key.Name, version.N, isKept, isLost)
		}
		if !isKept {
			continue
		}
		if kept.State == fsm.Pending && version.State != fsm.Pending {
			t.Errorf("%s@%d was %s, and will be destroyed", key.Name, version.N, version.State)
		}
		if merged.EncryptionCount(kept.Ref()).Count < source.EncryptionCount(version.Ref()).Count || (version.Weak != "" && kept.Weak == "") {
			t.Errorf("%s@%d has lost its count of encryptions or its weakness", key.Name, version.N)
		}
	}
}

// checkMergeIsStable checks that order, duplicates and contained evidence do not matter, and that merging again
// changes nothing.
func checkMergeIsStable(t *testing.T, base *fsm.View, evidence []*fsm.View, options fsm.MergeOptions, merged *fsm.View) {
	reversed := slices.Concat(evidence, evidence, []*fsm.View{base})
	slices.Reverse(reversed)
	for name, other := range map[string][]*fsm.View{
		"order and duplicates": reversed,
		"contained evidence":   slices.DeleteFunc(slices.Clone(evidence), base.Contains),
	} {
		if again, _, err := fsm.Merge(base, other, options); err != nil || again.Digest() != merged.Digest() {
			t.Errorf("the result depends on %s: %v", name, err)
		}
	}
	if again, report, err := fsm.Merge(merged, evidence, options); err != nil || again != merged {
		t.Errorf("a second merge changes the state: %v, %+v", err, report)
	}
	if alone, report, err := fsm.Merge(base, []*fsm.View{base}, options); err != nil || alone != base || len(report.Effects) > 0 {
		t.Errorf("a single source is changed: %v, %+v", err, report)
	}
}

// checkMergeIsSettled checks that a valid incarnation starts from merged, to which the evidence then adds nothing.
func checkMergeIsSettled(t *testing.T, merged *fsm.View, evidence []*fsm.View) {
	terms := fsm.IncarnationTerms{Time: start + hour, Incarnation: 2, Index: 1 << 20}
	for _, state := range evidence {
		terms.Settled = append(terms.Settled, state.Head())
	}
	restored, err := merged.StartIncarnation(terms)
	if err != nil {
		t.Fatal(err)
	}
	if err := fsm.CheckIncarnationRules(merged, restored); err != nil {
		t.Error(err)
	}
	if again, report := mustMerge(t, restored, fsm.MergeOptions{}, evidence...); again != restored || len(report.Effects) > 0 {
		t.Errorf("a second restore has the effects %+v", report.Effects)
	}
}

func checkReinstated(t *testing.T, merged, base *fsm.View, report *fsm.MergeReport) {
	for _, effect := range report.Effects {
		if want := effect.Reinstatable && effect.Kind != fsm.MergeMemberRemoved; effect.Reinstated != want {
			t.Errorf("%+v: want Reinstated to be %t", effect, want)
		}
	}
	for client := range base.Clients() {
		if kept, ok := merged.Client(client.Fingerprint); !ok || !bytes.Equal(kept.Encode(), client.Encode()) {
			t.Errorf("client %s is not reinstated", client.Name)
		}
	}
	for version := range base.AllVersions(fsm.VersionRef{}) {
		old, _ := base.KeyByID(version.Key)
		key, _ := merged.KeyByID(version.Key)
		kept, _ := merged.Version(version.Key, version.N)
		if !isSameKeyVersion(kept, version) || (kept.State == fsm.Enabled) != (version.State == fsm.Enabled) || !key.Policy.Equal(old.Policy) {
			t.Errorf("%s@%d is not as in the base", key.Name, version.N)
		}
	}
}
