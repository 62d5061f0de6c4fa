package hostlog

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/keycustodian/keycustodian/fsm"
)

// A host that exists before it embeds custodians has snapshots without their section. A replica
// takes them as often as they come, and goes on with the entries after them.
func TestASnapshotFromBeforeTheCustodians(t *testing.T) {
	t.Parallel()
	r := NewReplica()
	l := openScripted(t, r, &scriptedLog{})
	for range 2 {
		if err := r.Restore(strings.NewReader("")); err != nil {
			t.Fatal(err)
		}
	}
	if err := l.checkNotRolledBack(); err != nil {
		t.Errorf("nothing was there, and nothing is missing: %v", err)
	}
	r.Apply(7, initEntry(t))
	if _, ok := r.state.State().Cluster(); !ok || l.checkNotRolledBack() != nil {
		t.Errorf("no cluster can begin after it: %v", l.checkNotRolledBack())
	}
}

// A snapshot without a section must not silently empty a state. The node notices it and shows the
// newest state that it knows, also if the replica had not come as far again since the start.
func TestNoSectionDoesNotEmptyAState(t *testing.T) {
	t.Parallel()
	r, kept := begunReplica(t, 5), begunReplica(t, 9)
	l := openScripted(t, r, &scriptedLog{})
	l.config.AppliedFile.Advance(kept.state.Position())
	r.state.SetStandInView(kept.state.State())
	if err := r.Restore(strings.NewReader("")); err != nil {
		t.Fatalf("the host cannot go on: %v", err)
	}
	var back *HostRestoredError
	if err := l.checkNotRolledBack(); !errors.As(err, &back) || back.Had != 9 {
		t.Errorf("want a state that was put back from entry 9: %v", err)
	}
	if index := r.state.State().Index(); index != 9 {
		t.Errorf("the node shows the state of entry %d", index)
	}
	r.Apply(10, nil)
	if err := l.checkNotRolledBack(); err == nil {
		t.Error("the next entry makes it look complete")
	}
}

// A replica that has only what it could not apply has a state too: the mark of its node says so.
func TestNoSectionInPlaceOfALaterBuildsState(t *testing.T) {
	t.Parallel()
	r := &Replica{state: NewReplica().state, logAttached: make(chan struct{}), unusableState: []byte("a state of a later version"),
		applyErr: fsm.ErrUnknownKind}
	if err := r.Restore(strings.NewReader("")); err != nil {
		t.Fatal(err)
	}
	l := openScripted(t, r, &scriptedLog{})
	l.config.AppliedFile.Advance(begunReplica(t, 3).state.Position())
	if err := l.checkNotRolledBack(); err == nil {
		t.Error("the state is gone, and nobody notices")
	}
}

// A host learns whether a section is missing, damaged, from a later build or unreadable. Errors
// show no byte of the host's own data.
func TestWhyASectionCannotBeRestored(t *testing.T) {
	t.Parallel()
	var written bytes.Buffer
	if _, err := begunReplica(t, 3).Snapshot().WriteTo(&written); err != nil {
		t.Fatal(err)
	}
	section, broken := written.String(), errors.New("the disk does not answer")
	later := strings.Replace(section, sectionMagic, sectionMagic[:len(sectionMagic)-1]+"\x02", 1)
	for name, c := range map[string]struct {
		from io.Reader
		want error // nil: another one
		says string
	}{
		"the host's own data":       {strings.NewReader("secrets and more"), ErrNoSection, "io.MultiReader(decoder.Buffered(), r)"},
		"a little of it":            {strings.NewReader("secr"), ErrNoSection, "no keycustodian section"},
		"the first bytes":           {strings.NewReader(section[:5]), errSectionDamaged, "unexpected end of data"},
		"the first half":            {strings.NewReader(section[:len(section)/2]), errSectionDamaged, "unexpected end of data"},
		"all but the last byte":     {strings.NewReader(section[:len(section)-1]), errSectionDamaged, "unexpected end of data"},
		"another last byte":         {strings.NewReader(section[:len(section)-1] + "?"), errSectionDamaged, "checksum"},
		"a later format":            {strings.NewReader(later), nil, "format 2"},
		"a stream that was cut":     {iotest.ErrReader(io.ErrUnexpectedEOF), errSectionDamaged, "unexpected end of data"},
		"a disk that fails":         {iotest.ErrReader(broken), broken, "does not answer"},
		"a disk that fails later":   {io.MultiReader(strings.NewReader(section[:99]), iotest.ErrReader(broken)), broken, "does not answer"},
		"a disk that fails at last": {io.MultiReader(strings.NewReader(section[:len(section)-9]), iotest.ErrReader(broken)), broken, "does not answer"},
	} {
		r := begunReplica(t, 2)
		before := r.state.State().Digest()
		err := r.Restore(c.from)
		if err == nil || c.want != nil && !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.says) {
			t.Errorf("%s: %v", name, err)
			continue
		}
		if errors.Is(err, ErrNoSection) != (c.want == ErrNoSection) || errors.Is(err, io.EOF) {
			t.Errorf("%s passes for another error: %v", name, err)
		}
		for _, bad := range []string{"EOF", "nil", "secr", "73656372"} {
			if strings.Contains(err.Error(), bad) {
				t.Errorf("%s: the error has %q: %v", name, bad, err)
			}
		}
		if r.state.State().Digest() != before || r.rolledBackFrom.Index != 0 {
			t.Errorf("%s: the state has changed", name)
		}
	}
}

// A decoder that has read ahead hides the section. It is restored from what the decoder has left.
func TestASectionAfterADecoder(t *testing.T) {
	t.Parallel()
	snapshot, want := bytes.NewBufferString(`{"rows":1}`), begunReplica(t, 3)
	if _, err := want.Snapshot().WriteTo(snapshot); err != nil {
		t.Fatal(err)
	}
	decoder, r := json.NewDecoder(snapshot), NewReplica()
	if err := decoder.Decode(new(any)); err != nil {
		t.Fatal(err)
	}
	if err := r.Restore(bytes.NewReader(snapshot.Bytes())); !errors.Is(err, ErrNoSection) {
		t.Fatalf("after the decoder: %v", err)
	}
	if err := r.Restore(strings.NewReader("")); err != nil {
		t.Errorf("with an empty reader: %v", err)
	}
	if err := r.Restore(io.MultiReader(decoder.Buffered(), snapshot)); err != nil || r.state.State().Digest() != want.state.State().Digest() {
		t.Errorf("with what it has buffered: %v", err)
	}
}
