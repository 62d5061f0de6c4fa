package fsm_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) addKey(name string) *fsm.Key {
	l.t.Helper()
	l.self(l.nodes[0], l.createWith(name, fmt.Sprint(l.serial)))
	key, _ := l.machine.State().Key(name)
	return key
}

func (l *lab) addVersion(name string) {
	l.t.Helper()
	l.self(l.nodes[0], &fsm.KeyRotate{Name: name, Material: l.materialOf(name, fmt.Sprint(l.serial))})
}

func wantEffects(t *testing.T, report *fsm.MergeReport, want ...string) {
	t.Helper()
	var got []string
	for _, effect := range report.Effects {
		text := string(effect.Kind) + " " + effect.Subject()
		if effect.Reinstated {
			text += " (reinstated)"
		}
		got = append(got, text)
	}
	if !slices.Equal(got, want) {
		t.Errorf("the effects are %q, want %q", got, want)
	}
}

func wantVersionStates(t *testing.T, v *fsm.View, want string) {
	t.Helper()
	var got []string
	for key := range v.Keys("", "") {
		for version := range v.Versions(key.ID) {
			got = append(got, fmt.Sprintf("%s@%d %s", key.Name, version.N, version.State))
		}
	}
	if strings.Join(got, ", ") != want {
		t.Errorf("the versions are %q, want %q", got, want)
	}
}

func TestMergeAfterATheft(t *testing.T) {
	l := ready(t, 3)
	a, c := l.nodes[0], l.nodes[2]
	l.addKey("db")
	l.addKey("tls")
	l.must(l.alice, a, addUser("app"))
	l.must(l.alice, a, addUser("batch"))
	monday := l.machine.State()
	l.addVersion("db")
	l.addVersion("db")
	l.addKey("planted")
	l.self(a, &fsm.KeyState{Name: "tls", Disable: true})
	l.must(l.alice, a, addUser("thief"))
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: addUser("app").Fingerprint})
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: addUser("batch").Fingerprint})
	l.must(l.alice, a, &fsm.MemberRemove{Node: c.id})

	options := fsm.MergeOptions{
		DisableNewVersions: true, ExcludeKeys: []string{"planted"}, Reinstate: []string{"app", "db@3", "tls", c.name},
	}
	merged, report := mustMerge(t, monday, options, l.machine.State())
	wantEffects(t, report, "client omitted thief", "client removed app (reinstated)", "client removed batch",
		"member removed node-c (reinstated)", "version added db@2", "version added db@3", "version disabled db@2",
		"version disabled db@3 (reinstated)", "version disabled tls@1 (reinstated)", "version excluded planted@1")
	wantVersionStates(t, merged, "db@1 enabled, db@2 disabled, db@3 enabled, tls@1 enabled")
	if merged.Count(fsm.TableClients) != 1 || merged.Count(fsm.TableMembers) != 3 {
		t.Errorf("%d clients and %d members remain", merged.Count(fsm.TableClients), merged.Count(fsm.TableMembers))
	}

	// Once a restore has settled the evidence, the next one does not repeat what the operators reinstated.
	restored, err := merged.StartIncarnation(fsm.IncarnationTerms{
		Time: l.now, Incarnation: 2, Index: l.index + 1, Settled: []fsm.Head{l.machine.State().Head()},
	})
	if err != nil {
		t.Fatal(err)
	}
	if again, report := mustMerge(t, restored, fsm.MergeOptions{}, monday, l.machine.State()); again != restored {
		t.Errorf("a second restore has the effects %+v", report.Effects)
	}
}

func TestReinstatingAllOmitsMembers(t *testing.T) {
	l := ready(t, 3)
	base := l.machine.State()
	l.must(l.alice, l.nodes[0], &fsm.MemberRemove{Node: l.nodes[2].id})
	merged, report := mustMerge(t, base, fsm.MergeOptions{ReinstateAll: true}, l.machine.State())
	wantEffects(t, report, "member removed node-c")
	if _, ok := merged.Member(l.nodes[2].id); ok {
		t.Error("the removed member has returned")
	}
}

func TestACollidingDigestHidesNoEvidence(t *testing.T) {
	l := ready(t, 1)
	key := l.addKey("db")
	base := l.machine.State()
	l.self(l.nodes[0], &fsm.KeyState{Name: "db", Disable: true})
	honest := l.machine.State()
	enabled, _ := base.Version(key.ID, 1)
	forged := fsm.WithDigestOf(fsm.WithRow(honest, enabled), honest)
	for _, evidence := range [][]*fsm.View{{forged, honest}, {honest, forged}} {
		merged, _ := mustMerge(t, base, fsm.MergeOptions{}, evidence...)
		wantVersionStates(t, merged, "db@1 disabled")
	}

	// The forged state is the base, and its versions have the same sum as the honest ones.
	l.self(l.nodes[0], &fsm.KeyLabels{Name: "db"})
	merged, _, err := fsm.Merge(forged, []*fsm.View{l.machine.State()}, fsm.MergeOptions{})
	if err != nil {
		t.Fatal(err)
	}
	wantVersionStates(t, merged, "db@1 disabled")
}

func TestMergeErasesNothing(t *testing.T) {
	l := ready(t, 1)
	old, pending := l.addKey("old"), l.addKey("pending")
	other := l.branch(1)
	l.self(l.nodes[0], weak(l.nodes[0], "flaw", fsm.VersionRef{Key: old.ID, N: 1}))
	l.destroy(old, 1)
	l.self(l.nodes[0], &fsm.KeyDelete{Name: "pending"})
	other.destroy(pending, 1)
	gone := other.addKey("gone")
	other.destroy(gone, 1)
	other.addKey("new")
	other.self(l.nodes[0], &fsm.KeyDelete{Name: "new"})
	aborted := other.addKey("aborted")
	l.self(l.nodes[0], &fsm.Abort{Request: fsm.RequestID(aborted.ID), Node: l.nodes[0].id, Incarnation: 1})

	merged, _ := mustMerge(t, l.machine.State(), fsm.MergeOptions{ReinstateAll: true}, other.machine.State())
	wantVersionStates(t, merged, "aborted@1 enabled, gone@1 destroyed except, new@1 disabled, old@1 disabled, pending@1 disabled")
	if _, ok := merged.VersionByRequest(fsm.RequestID(gone.ID)); ok || merged.Count(fsm.TableAborts) > 0 {
		t.Error("a device would erase an object that it has in quarantine")
	}
	if revived, _ := merged.Version(old.ID, 1); revived.Weak == "" {
		t.Error("the revived version has lost its weakness")
	}
}

func TestMergeCopiesWhatBelongsToAVersion(t *testing.T) {
	l := readyAt(t, 12, 1)
	a := l.nodes[0]
	l.addKey("first")
	l.self(a, l.certify("first", 1, "of first", "ca"))
	base := l.machine.State()
	for version := uint64(13); version <= fsm.CommandVersion; version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	key, aes := l.addKey("tls"), l.addKey("aes")
	l.self(a, l.certify("tls", 1, "of tls", "ca"))
	l.self(a, l.attest("tls", "statement"))
	l.self(a, &fsm.KeySchedule{Name: "tls", Every: 48 * hour})
	l.self(a, &fsm.KeyEncrypted{Version: fsm.VersionRef{Key: aes.ID, N: 1}, Count: 7})
	l.signedBy(l.ruleChange("tls", 1, l.alice), l.alice)
	l.signedBy(l.ruleChange("tls", 1, l.bob), l.alice)

	merged, _ := mustMerge(t, base, fsm.MergeOptions{}, l.machine.State())
	schedule, _ := merged.Schedule(key.ID)
	got := fmt.Sprintf("%s %s %v %v %v %v %v", merged.Chain(key.ID, 1), merged.Attestations(fsm.VersionRef{Key: key.ID, N: 1}),
		schedule != nil, merged.EncryptionCount(fsm.VersionRef{Key: aes.ID, N: 1}).Count, merged.Rule("tls").Rule,
		merged.Coverage(key.ID, 1), merged.CommandVersion() == fsm.CommandVersion)
	if want := "[of tls ca] [{f statement card}] true 7 1 of bob [] true"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestMergeRecognisesMaterialThatWasImportedAgain(t *testing.T) {
	l := ready(t, 1)
	other := l.branch(1)
	for _, name := range []string{"moved", "same"} {
		create := other.createWith(name, name)
		other.self(l.nodes[0], create)
		other.self(l.nodes[0], &fsm.KeyState{Name: name, Disable: name == "moved"})
		l.self(l.nodes[0], &fsm.KeyImport{
			Name: strings.Replace(name, "moved", "renamed", 1), Type: create.Type, Usage: fsm.SupportedVerbs(create.Type),
			Material: create.Material, Version: 1, Import: fsm.Imported{Source: dkek.Hash{name[0]}},
		})
	}
	other.addVersion("same")
	l.addKey("taken")
	other.addKey("taken")
	other.addVersion("taken")

	merged, report := mustMerge(t, l.machine.State(), fsm.MergeOptions{}, other.machine.State())
	wantEffects(t, report, "version added same@2", "version conflicts taken@1", "version conflicts taken@2",
		"version disabled renamed@1", "version duplicate moved@1")
	wantVersionStates(t, merged, "renamed@1 disabled, same@1 enabled, same@2 enabled, taken@1 enabled")
}

func TestMergeIntersectsIssuerKeys(t *testing.T) {
	l := ready(t, 1)
	one, two, three := newPerson("1").public, newPerson("2").public, newPerson("3").public
	logins := []*fsm.ClientAdd{addLogin("overlaps"), addLogin("replaced")}
	for _, login := range logins {
		l.must(l.alice, l.nodes[0], login)
		l.must(l.alice, l.nodes[0], setLogin(login, fsm.LoginChange{Keys: [][]byte{one, two}}))
	}
	base := l.machine.State()
	l.must(l.alice, l.nodes[0], setLogin(logins[0], fsm.LoginChange{Keys: [][]byte{two, three}}))
	l.must(l.alice, l.nodes[0], setLogin(logins[1], fsm.LoginChange{Keys: [][]byte{three}}))

	merged, report := mustMerge(t, base, fsm.MergeOptions{}, l.machine.State())
	wantEffects(t, report, "client narrowed overlaps", "client removed replaced")
	if client, _ := merged.Client(logins[0].Fingerprint); !slices.EqualFunc(client.Login.Keys, [][]byte{two}, bytes.Equal) {
		t.Errorf("the login has %d issuer keys, want only the common one", len(client.Login.Keys))
	}
}

func TestARuleFromThePinsCancelsAnOlderDeletion(t *testing.T) {
	l := ready(t, 3)
	l.addKey("db")
	l.self(l.nodes[0], &fsm.KeyDelete{Name: "db"})
	base := l.machine.State()
	l.self(l.nodes[0], &fsm.KeyUndelete{Name: "db"})
	l.signedBy(l.ruleChange("db", 1, l.alice), l.alice)

	merged, report := mustMerge(t, base, fsm.MergeOptions{Rules: []fsm.RuleRecord{*l.machine.State().Rule("db")}})
	wantEffects(t, report, "rule changed db", "version revived db@1")
	wantVersionStates(t, merged, "db@1 disabled")
}

func TestMergeVerifiesSignedRecordsWithoutAState(t *testing.T) {
	l := ready(t, 3)
	l.addKey("db")
	base := l.machine.State()
	l.govern(1, l.alice, newPerson("carol"))
	l.govern(1, l.alice)
	l.signedBy(l.ruleChange("db", 1, l.alice), l.alice)
	l.rotateKey(l.nodes[1], "second key")
	l.rotateKey(l.nodes[1], "third key")
	later := l.machine.State()

	options := fsm.MergeOptions{Changes: *fsm.SignedChangesOf(later), Rules: []fsm.RuleRecord{*later.Rule("db")}, ReinstateAll: true}
	slices.Reverse(options.Changes.Governs)
	slices.Reverse(options.Changes.Rotations)
	merged, report := mustMerge(t, base, options)
	wantEffects(t, report, "member key rotated node-b", "operators changed 2", "operators changed 3", "rule changed db")
	if _, ok := merged.MemberByFingerprint(newPerson("third key").fingerprint()); !ok || !merged.Rule("db").RequiresApproval() {
		t.Error("the last node key or the rule is missing")
	}

	options.ReinstateAll, options.Rules[0].Approvals = false, nil
	merged, report = mustMerge(t, base, options)
	wantEffects(t, report, "key disabled db", "member key rotated node-b", "operators changed 2", "operators changed 3")
	wantVersionStates(t, merged, "db@1 disabled")

	options.Changes.Governs[0].Approvals = nil
	if _, _, err := fsm.Merge(base, nil, options); err == nil {
		t.Error("an unsigned change of operators was accepted or ignored")
	}
}

func TestMergeRecordsWhoHasTheDKEK(t *testing.T) {
	l := ready(t, 3)
	other := l.branch(1)
	l.openApproved(l.drill()) // at the same log index as the escrow
	escrow := other.escrow()
	other.openApproved(escrow)
	dealer := other.person(escrow.Escrow.Plan.Dealers[0].Node)
	other.self(dealer, other.dealsTo(escrow, dealer))
	other.filled(other.join("node-d"), "card-d")

	merged, report := mustMerge(t, l.machine.State(), fsm.MergeOptions{}, other.machine.State())
	wantEffects(t, report, "device listed card-d", "files recorded "+escrow.Ceremony.String())
	if len(merged.DKEKFiles()) != 1 || len(slices.Collect(merged.Ceremonies())) != merged.Count(fsm.TableCeremonies) {
		t.Errorf("the files are %+v, or the escrow hides a ceremony", merged.DKEKFiles())
	}
	if again, _ := mustMerge(t, merged, fsm.MergeOptions{}, other.machine.State()); again != merged {
		t.Error("a second merge changes the state")
	}
}

func TestMergeDuringARekey(t *testing.T) {
	l := ready(t, 3)
	a := l.nodes[0]
	l.addKey("early")
	beforeRekey := l.machine.State()
	l.addKey("late")
	l.reshareWith(fresh)
	l.addKey("new")
	beforeRewrap := l.machine.State()
	rewrap, blobs := l.rewrapOpen()
	l.approvedByAll(rewrap)
	blobs.Items = blobs.Items[:1] // only early
	l.self(a, blobs)
	halfDone := l.machine.State()

	for name, c := range map[string]struct {
		base    *fsm.View
		options fsm.MergeOptions
		effects []string
		under   []dkek.KCV // the DKEK of each version
	}{
		"without the new DKEK": {
			beforeRekey, fsm.MergeOptions{},
			[]string{"rekey due " + labKCV.String(), "version added late@1", "version unreadable new@1"}, []dkek.KCV{labKCV, labKCV},
		},
		"with a later sharing": {
			beforeRekey, fsm.MergeOptions{DKEKs: []dkek.KCV{labKCV, newKCV}},
			[]string{"version added late@1", "version added new@1"}, []dkek.KCV{labKCV, labKCV, newKCV},
		},
		"with the escrow of the former DKEK": {
			halfDone, fsm.MergeOptions{EscrowDKEK: labKCV},
			[]string{"rekey due " + labKCV.String(), "version unreadable new@1"}, []dkek.KCV{labKCV, labKCV},
		},
		"with the escrow of the new DKEK": {
			beforeRewrap, fsm.MergeOptions{EscrowDKEK: newKCV},
			[]string{"version unreadable late@1"}, []dkek.KCV{newKCV, newKCV},
		},
	} {
		t.Run(name, func(t *testing.T) {
			merged, report := mustMerge(t, c.base, c.options, halfDone)
			wantEffects(t, report, c.effects...)
			var under []dkek.KCV
			for version := range merged.AllVersions(fsm.VersionRef{}) {
				under = append(under, dkek.KCV(version.BlobUnder(version.Material.KCV)))
			}
			row, _ := merged.Cluster()
			if !slices.Equal(under, c.under) || row.Proven.KCV != c.under[0] || merged.RewrapDue() {
				t.Errorf("the versions are under %v, the cluster has %v, a rewrap is due: %v", under, row.Proven.KCV, merged.RewrapDue())
			}
		})
	}
	if _, _, err := fsm.Merge(beforeRekey, nil, fsm.MergeOptions{EscrowDKEK: newKCV}); err == nil {
		t.Error("the escrow of an unknown DKEK was accepted")
	}

	merged, _ := mustMerge(t, halfDone, fsm.MergeOptions{EscrowDKEK: labKCV})
	restored, err := merged.StartIncarnation(fsm.IncarnationTerms{Time: l.now, Incarnation: 2, Index: l.index + 1})
	if err != nil {
		t.Fatal(err)
	}
	l.machine = fsm.MachineAt(restored)
	l.refused(fsm.WrongState, a, a, l.createWith("next", "next"))
	l.refused(fsm.WrongState, a, a, &fsm.KeyRotate{Name: "early", Material: l.materialOf("early", "next")})
	if early, _ := restored.Key("early"); restored.MayRotate(early) {
		t.Error("nodes would attempt scheduled rotations")
	}
	l.reshareWith(fresh)
	l.addKey("next")
}

func TestMergeRefusesAnotherCluster(t *testing.T) {
	base := ready(t, 1).machine.State()
	row, _ := base.Cluster()
	foreign := *row
	foreign.ID[1]++
	for _, state := range []*fsm.View{fsm.WithRow(base, &foreign), fsm.New().State()} {
		if _, _, err := fsm.Merge(base, []*fsm.View{state}, fsm.MergeOptions{}); err == nil {
			t.Error("a state that is not of the cluster was merged")
		}
	}
}

// BenchmarkMerge merges states of 100,000 keys.
func BenchmarkMerge(b *testing.B) {
	l := ready(b, 3)
	empty := l.machine.State()
	l.applyAll(l.creates(0, 100_000))
	ancestor, other := l.machine.State(), l.branch(1)
	l.applyAll(l.creates(100_000, 10))
	other.applyAll(other.creates(200_000, 10))
	for _, c := range []struct {
		name           string
		base, evidence *fsm.View
		added          int
	}{
		{"contained", l.machine.State(), ancestor, 0},
		{"diverged", l.machine.State(), other.machine.State(), 10},
		{"all missing", empty, ancestor, 100_000},
	} {
		b.Run(c.name, func(b *testing.B) {
			for b.Loop() {
				_, report, err := fsm.Merge(c.base, []*fsm.View{c.evidence}, fsm.MergeOptions{})
				if err != nil || len(report.Effects) != c.added {
					b.Fatalf("%v, or not %d effects", err, c.added)
				}
			}
		})
	}
}

func TestAStolenDeviceKeepsADKEKThatIsLaterThanTheBase(t *testing.T) {
	l := ready(t, 1)
	l.must(l.alice, l.nodes[0], &fsm.DeviceLost{Serial: "stolen", KCV: labKCV, Reason: "stolen"})
	base, later := l.machine.State(), dkek.KCV{9}
	device := *slices.Collect(base.FormerDevices())[0]
	withLater := device
	withLater.KCV = later
	for _, devices := range [][]fsm.FormerDevice{{withLater, device}, {device, withLater}} {
		merged, _, err := fsm.Merge(base, nil, fsm.MergeOptions{Devices: devices, DKEKs: []dkek.KCV{later, labKCV}})
		if err != nil {
			t.Fatal(err)
		}
		if got := slices.Collect(merged.FormerDevices())[0].KCV; got != later {
			t.Errorf("the device has the DKEK %v, want %v", got, later)
		}
	}
}
