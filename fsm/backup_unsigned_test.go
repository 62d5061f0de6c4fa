package fsm_test

import (
	"bytes"
	"errors"
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func unsignedBackupOf(t *testing.T, v *fsm.View) ([]byte, error) {
	t.Helper()
	var snapshot, file bytes.Buffer
	if _, err := v.Snapshot().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	_, err := fsm.WriteUnsignedBackup(&file, func() io.Reader { return bytes.NewReader(snapshot.Bytes()) })
	return file.Bytes(), err
}

func TestAnUnsignedBackupNeverPassesAsSigned(t *testing.T) {
	file, err := unsignedBackupOf(t, story(t).machine.State())
	if err != nil {
		t.Fatal(err)
	}
	// The format follows the magic, the length, four bytes of Signed, and two of the statement.
	const formatOffset = 8 + 4 + 4 + 2
	for format, want := range map[byte]error{2: fsm.ErrUnsignedBackup, 1: fsm.ErrBackup} {
		file[formatOffset] = format
		for _, err := range []error{
			second(fsm.ReadBackup(bytes.NewReader(file))),
			second(fsm.VerifyBackup(bytes.NewReader(file))),
		} {
			if !errors.Is(err, want) {
				t.Errorf("format %d: got %v, want %v", format, err, want)
			}
		}
	}
}

func TestAnUnsignedBackupHasOnlyApprovedRulesAndOperators(t *testing.T) {
	view := story(t).machine.State()
	weakened, moved := *view.Rule("estate"), *view.Rule("estate")
	weakened.Rule.Approvals--
	moved.Name = "other"
	cluster, _ := view.Cluster()
	usurped := *cluster
	usurped.Operators.Operators = cluster.Operators.Operators[:1]
	for name, forged := range map[string]*fsm.View{
		"weakened rule":   fsm.WithRow(view, &weakened),
		"moved rule":      fsm.WithRow(view, &moved),
		"other operators": fsm.WithRow(view, &usurped),
	} {
		_, err := unsignedBackupOf(t, forged)
		if !errors.Is(err, fsm.ErrBackup) || errors.Is(err, fsm.ErrCorruptSnapshot) {
			t.Errorf("%s: got %v, want a refusal of the intact snapshot", name, err)
		}
	}
}
