package fsm_test

import (
	"bytes"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestABackupHasVersion6WhileThatHoldsItsContent(t *testing.T) {
	for name, row := range map[string]struct {
		change fsm.Body
		want   uint64
	}{
		"nothing new":           {&fsm.KeyLabels{Name: "k"}, 6},
		"a schedule":            {&fsm.KeySchedule{Name: "k", Every: fsm.MinRotationInterval.Milliseconds()}, 10},
		"reserved numbers":      {&fsm.KeyReserve{Name: "k", Through: 3}, 10},
		"a deletion's author":   {&fsm.KeyDelete{Name: "k"}, 10},
		"a member of 0.3.0":     {&fsm.MemberReport{ReadsTo: 10}, 10},
		"version 11 is enabled": {&fsm.VersionRaise{Version: 11}, 11},
	} {
		t.Run(name, func(t *testing.T) {
			l, a := labAtVersion(t, fsm.MaxAutoUpgradeVersion)
			l.createDKEK(1)
			l.createKey("k")
			if report, ok := row.change.(*fsm.MemberReport); ok {
				report.Node = a.id
			}
			l.self(a, row.change)
			var file bytes.Buffer
			if err := l.machine.State().WriteBackup(&file, a.id, a.key, 1); err != nil {
				t.Fatal(err)
			}
			header, err := fsm.ReadSnapshotHeader(bytes.NewReader(file.Bytes()[bytes.Index(file.Bytes(), []byte("KCSTATE\n")):]))
			if err != nil || header.Version != row.want {
				t.Errorf("the file has version %d, want %d: %v", header.Version, row.want, err)
			}
			backup, err := fsm.ReadBackupPartial(bytes.NewReader(file.Bytes()))
			if err != nil {
				t.Fatal(err)
			}
			var got, want bytes.Buffer
			backup.Machine.Snapshot().WriteTo(&got)
			l.machine.Snapshot().WriteTo(&want)
			if !bytes.Equal(got.Bytes(), want.Bytes()) {
				t.Error("the backup does not give the state back as it was")
			}
		})
	}
}
