package hostlog

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

const restoreTime = 1_800_000_000_000

// operatorSeed is the seed of the operator's key in [initEntry].
const operatorSeed = 2

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// restoredState returns the state with which a restore continues from base.
func restoredState(t *testing.T, base *fsm.View, hosted bool) *fsm.View {
	t.Helper()
	first := fsm.FirstPosition(restoreTime, fsm.LogPosition{Incarnation: base.Incarnation(), Index: base.Index()})
	next, err := base.StartIncarnation(
		fsm.IncarnationTerms{Time: restoreTime, Incarnation: first.Incarnation, Index: first.Index, Hosted: hosted})
	check(t, err)
	return next
}

// signRestore returns the restore of next, signed by the key with the given seed. It needs three entries.
func signRestore(t *testing.T, next *fsm.View, seed byte) SignedRestore {
	t.Helper()
	member, _ := next.Member(dkek.NodeID{1})
	statement, err := fsm.EncodeRestoreStatement(&fsm.RestoreStatement{
		Cluster: testCluster, Incarnation: next.Incarnation(), State: next.ContentHash(), Index: next.Index(), Term: 1,
		Time: restoreTime, Expires: restoreTime + 1, Nodes: []fsm.RestoreNode{{ID: member.ID, Public: member.Public}},
	})
	check(t, err)
	key := ed25519.NewKeyFromSeed(bytes.Repeat([]byte{seed}, ed25519.SeedSize))
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	check(t, err)
	signature, err := fsm.SignMessage(key, fsm.DomainRestore, statement)
	check(t, err)
	return SignedRestore{
		Statement: statement, Approvals: []fsm.Approval{{Operator: fsm.FingerprintOf(public), Signature: signature}},
		Chain: []fsm.OperatorSetRecord{{Open: make([]byte, 2*restorePieceSize)}}, // ignored because of its number
	}
}

// applyAll applies entries from the host's index on, and returns the result of the last.
func applyAll(r *Replica, index uint64, entries ...[]byte) (result fsm.Result) {
	for i, entry := range entries {
		result, _ = r.Apply(index+uint64(i), entry).(fsm.Result)
	}
	return result
}

func TestARestoreSurvivesASnapshotAfterEachEntry(t *testing.T) {
	for name, r := range map[string]*Replica{"rolled back": begunReplica(t, 5), "empty": NewReplica()} {
		current, next := r.state.Machine.State(), restoredState(t, begunReplica(t, 100).state.State(), true /* hosted */)
		entries, err := encodeRestore(signRestore(t, next, operatorSeed), current, next)
		check(t, err)
		entries = append(entries[:2:2], entries...) // an abandoned attempt comes first
		for i, entry := range entries {
			if view := r.state.Machine.State(); view.Index() != current.Index() || view.Digest() != current.Digest() {
				t.Fatalf("%s: the state has changed before entry %d", name, i)
			}
			if result := applyAll(r, uint64(10+i), entry); result.Err != nil {
				t.Fatalf("%s: entry %d: %v", name, i, result.Err)
			}
			var section bytes.Buffer
			_, err := r.Snapshot().WriteTo(&section)
			check(t, err)
			if current.Index() > 0 {
				_, err = ExtractBackup(io.Discard, bytes.NewReader(section.Bytes()), 0)
				check(t, err)
			}
			r = NewReplica()
			check(t, r.Restore(&section))
		}
		if r.state.State().ContentHash() != next.ContentHash() || r.staged != nil {
			t.Errorf("%s: the state was not installed", name)
		}
		if result := applyAll(r, 20, nil); result.Index != next.Index()+20 || r.applied.Load() != result.Index {
			t.Errorf("%s: the next entry has the index %d", name, result.Index)
		}
	}
}

func TestAnInvalidRestoreChangesNothing(t *testing.T) {
	base := begunReplica(t, 5).state.State()
	next, ownLog := restoredState(t, base, true /* hosted */), restoredState(t, base, false /* hosted */)
	encode := func(signed SignedRestore, current, next *fsm.View) [][]byte {
		entries, err := encodeRestore(signed, current, next)
		check(t, err)
		return entries
	}
	signed := signRestore(t, next, operatorSeed)
	valid := encode(signed, base, next)
	for name, entries := range map[string][][]byte{
		"signed by a stranger":   encode(signRestore(t, next, 3), base, next),
		"another state":          encode(signed, base, restoredState(t, next, true /* hosted */)),
		"for an own log":         encode(signRestore(t, ownLog, operatorSeed), base, ownLog),
		"replaces another state": encode(signed, next, next),
		"a missing entry":        {valid[0], valid[2]},
		"an entry in between":    {valid[0], valid[1], nil, valid[2]},
	} {
		r := begunReplica(t, 5)
		if result := applyAll(r, 6, entries...); result.Err == nil || r.state.State().Digest() != base.Digest() {
			t.Errorf("%s: accepted", name)
		}
		if result := applyAll(r, 20, valid...); result.Err != nil {
			t.Errorf("%s: the next attempt fails: %v", name, result.Err)
		}
		if result := applyAll(r, 30, encode(signed, next, next)...); result.Err == nil {
			t.Errorf("%s: the restore was applied twice", name)
		}
	}
}

func TestACopyThatIsLoadedAfterARollbackIsThePreviousState(t *testing.T) {
	var backup bytes.Buffer
	_, err := begunReplica(t, 5).Snapshot().WriteTo(&backup)
	check(t, err)
	r := begunReplica(t, 50)
	check(t, r.Restore(&backup))
	r.state.SetStandInView(begunReplica(t, 100).state.State())
	if index := r.newestViewBeforeRollback().Index(); index != 100 {
		t.Errorf("with the node's copy, the previous state ends at entry %d", index)
	}
	applyAll(r, 200, nil)
	if index := r.newestViewBeforeRollback().Index(); index == 200 {
		t.Error("the previous state includes an entry from after the rollback")
	}
}

// The operators in the log decide, and not those whom the new state names.
func TestARestoreCannotBringItsOwnOperators(t *testing.T) {
	init, err := fsm.Decode(initEntry(t))
	check(t, err)
	const strangerSeed = 3
	stranger := ed25519.NewKeyFromSeed(bytes.Repeat([]byte{strangerSeed}, ed25519.SeedSize))
	init.Body.(*fsm.Init).Operators[0].Public, err = x509.MarshalPKIXPublicKey(stranger.Public())
	check(t, err)
	entry, err := fsm.Encode(init)
	check(t, err)
	other := NewReplica()
	other.Apply(1, entry)

	r, next := begunReplica(t, 5), restoredState(t, other.state.State(), true /* hosted */)
	entries, err := encodeRestore(signRestore(t, next, strangerSeed), r.state.State(), next)
	check(t, err)
	if result := applyAll(r, 6, entries...); result.Err == nil || r.state.Incarnation() != 1 {
		t.Error("accepted")
	}
}
