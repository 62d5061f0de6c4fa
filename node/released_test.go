package node

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// A host's snapshot from a released version is restored, including the custodians' part.
func TestReleasedSectionIsRestored(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob("../testdata/released/*/files/section")
	if err != nil || len(files) == 0 {
		t.Fatalf("no released version has one: %v", err)
	}
	for _, file := range files {
		section, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		content, err := os.ReadFile(file + ".json")
		if err != nil {
			t.Fatal(err)
		}
		var want struct {
			Key    string
			Public []byte
		}
		if err := json.Unmarshal(content, &want); err != nil {
			t.Fatal(err)
		}
		r := hostlog.NewReplica()
		if err := r.Restore(bytes.NewReader(section)); err != nil {
			t.Errorf("%s: %v", file, err)
			continue
		}
		view := hostlog.ReplicaState(r).State()
		key, found := view.Key(want.Key)
		if !found {
			t.Errorf("%s: no key %s", file, want.Key)
			continue
		}
		var public []byte
		for v := range view.Versions(key.ID) {
			public = v.Material.Public
		}
		if !bytes.Equal(public, want.Public) || key.Type != "ecdsa-p256" || view.Count(fsm.TableMembers) != 1 {
			t.Errorf("%s: %+v with %x, %d members", file, key, public, view.Count(fsm.TableMembers))
		}
	}
}

// A removed node of a released version does not start again.
func TestReleasedRemovalIsRead(t *testing.T) {
	t.Parallel()
	folders, err := filepath.Glob("../testdata/released/*/files")
	if err != nil || len(folders) == 0 {
		t.Fatalf("no released version has any: %v", err)
	}
	for _, folder := range folders {
		n := local.New(local.Config{Files: datadir.Dir(folder)})
		if err := n.CheckNotRemoved(); !errors.Is(err, replog.ErrRemoved) {
			t.Errorf("%s: of a removed node: %v", folder, err)
		}
	}
}
