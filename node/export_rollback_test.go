package node

import (
	"bytes"
	"errors"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// CopyMemory copies a data folder in memory that has no snapshot yet, like somebody who
// takes an image of the disk.
func CopyMemory(t *testing.T, m *Memory) *Memory {
	t.Helper()
	taken := &Memory{}
	m.files.CopyTo(&taken.files)
	from, to := m.log.Open(), taken.log.Open()
	if list, err := from.Snapshots.List(); err != nil || len(list) > 0 {
		t.Fatalf("%d snapshots, %v", len(list), err)
	}
	last, err := from.Log.LastIndex()
	if err != nil {
		t.Fatal(err)
	}
	for index := uint64(1); index <= last; index++ {
		var entry raft.Log
		if err := from.Log.GetLog(index, &entry); err != nil {
			t.Fatal(err)
		}
		if err := to.Log.StoreLog(&entry); err != nil {
			t.Fatal(err)
		}
	}
	term, err := from.Log.GetUint64([]byte("CurrentTerm"))
	err = errors.Join(err, to.Log.SetUint64([]byte("CurrentTerm"), term))
	for _, key := range []string{"Vote", "Owner"} {
		value, missing := from.Log.Get([]byte(key))
		if missing == nil {
			err = errors.Join(err, to.Log.Set([]byte(key), bytes.Clone(value)))
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	return taken
}

// LastLogIndex returns the last index of the node's log.
func (n *Node) LastLogIndex() uint64 {
	m, _ := n.local.Membership()
	return m.Log.Stats().LastIndex
}

// TakeSnapshot makes the log write a snapshot now.
func (n *Node) TakeSnapshot() error {
	m, err := n.local.Membership()
	if err != nil {
		return err
	}
	return m.Log.(interface{ TakeSnapshot() error }).TakeSnapshot()
}

// AppliedIndexOnDisk returns the index in the mark of a data folder on disk.
func AppliedIndexOnDisk(t *testing.T, dir string) uint64 {
	t.Helper()
	reached, err := (&replog.StoppedLog{Dir: filepath.Join(dir, "raft")}).AppliedIndex()
	if err != nil {
		t.Error(err)
	}
	return reached.Index
}

// AlterLog replaces a text in every entry of a log in memory that contains it. The new
// text must have the same length.
func AlterLog(t *testing.T, m *Memory, old, new string) {
	t.Helper()
	log := &replog.CheckedLog{LogStore: m.log.Open().Log} // it stores the changed entry with a matching checksum
	last, err := log.LastIndex()
	if err != nil {
		t.Fatal(err)
	}
	altered := 0
	for index := uint64(1); index <= last; index++ {
		var entry raft.Log
		if err := log.GetLog(index, &entry); err != nil {
			t.Fatal(err)
		}
		if data := bytes.ReplaceAll(entry.Data, []byte(old), []byte(new)); !bytes.Equal(data, entry.Data) {
			entry.Data = data
			altered++
			if err := log.StoreLog(&entry); err != nil {
				t.Fatal(err)
			}
		}
	}
	if altered == 0 {
		t.Fatalf("no entry has %q", old)
	}
}
