package clustertest

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/share"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// ForgetCommits makes a stopped member start with only its last snapshot, as if its disk had been too full to
// record what it applied. It resets the mark, and removes the copy of the state that belongs to a host's log.
func ForgetCommits(m *nodetest.Member) {
	LogOf(m.Config.Memory).Mark = nil
	WriteFile(m.Config.Memory, "state", nil)
}

// FileNames returns the names of the files in memory that begin with a prefix.
func FileNames(m *node.Memory, prefix string) []string {
	return FilesOf(m).Names(prefix)
}

// ReadFile returns the content of a file, or nil if there is none.
func ReadFile(m *node.Memory, name string) []byte {
	content, _ := FilesOf(m).Read(name)
	return content
}

// WriteFile replaces a file.
func WriteFile(m *node.Memory, name string, content []byte) { FilesOf(m).Write(name, content) }

// RemoveFile deletes a file.
func RemoveFile(m *node.Memory, name string) { FilesOf(m).Remove(name) }

// ShareFileName returns the name of a share's file.
func ShareFileName(epoch, attempt uint64) string {
	return share.Name{Epoch: epoch, Attempt: attempt}.Path()
}

// OnChange makes the files call f before every change. f may refuse the change.
func OnChange(m *node.Memory, f func(name string) error) {
	if f == nil {
		FilesOf(m).OnChange(nil)
		return
	}
	FilesOf(m).OnChange(func(name string, _ []byte) error { return f(name) })
}

// LoseLog removes the log and snapshots of an unused folder.
func LoseLog(m *node.Memory) { *LogOf(m) = replog.MemoryStores{} }

// AppliedIndexOnDisk returns the index in the mark of a data folder on disk.
func AppliedIndexOnDisk(t *testing.T, dir string) uint64 {
	t.Helper()
	reached, err := (&replog.OfflineLog{Dir: filepath.Join(dir, "raft")}).ReadAppliedIndex()
	if err != nil {
		t.Error(err)
	}
	return reached.Index
}
