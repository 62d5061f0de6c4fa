package fsm_test

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func removedNames(l *lab) string {
	var names []string
	for _, c := range l.machine.State().RemovedClients() {
		names = append(names, c.Name)
	}
	return strings.Join(names, " ")
}

func TestRemovedClientsOutlastTheirAuditRecords(t *testing.T) {
	l := newLab(t)
	a, stolen, again := l.initFirst(fsm.Policy{}), addToken("stolen"), addLogin("again")
	for version := uint64(2); version < 13; version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	for _, add := range []*fsm.ClientAdd{stolen, again} {
		l.must(l.alice, a, add)
		l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: add.Fingerprint})
	}
	l.must(l.alice, a, again)
	if got := removedNames(l); got != "stolen" || l.machine.State().Count(fsm.TableRemovedClients) != 0 {
		t.Fatalf("at version 12, the removed clients are %q, or the table has rows", got)
	}
	summary, err := fsm.VerifyBackup(bytes.NewReader(l.backedUp(a)))
	if err != nil || len(summary.State.RemovedClients()) != 1 {
		t.Fatalf("the summary of a backup at version 12 does not have the removal: %v", err)
	}

	l.self(a, &fsm.VersionRaise{Version: 13})
	if got := removedNames(l); got != "stolen" || l.machine.State().Count(fsm.TableRemovedClients) != 1 {
		t.Fatalf("after the upgrade, the removed clients are %q, or they are not in the table", got)
	}
	l.must(l.alice, a, stolen)
	l.must(l.alice, a, setLogin(again, fsm.LoginChange{JWKSURL: "https://other"}))
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: again.Fingerprint})
	if got, want := removedNames(l), fmt.Sprintf("%s %[1]s", again.Name); got != want {
		t.Errorf("the removed clients are %q, want the first and the last binding of the login", got)
	}
}
