package members_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node whose state differs from that of the others stops by itself, and the others continue.
func TestANodeThatDiffersStops(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		f.Create(f.Leader(), "k", hsm.Ed25519)
		if err := f.Leader().LabelKey(t.Context(), "k", map[string]string{"colour": "green"}); err != nil {
			t.Fatal(err)
		}
		f.Eventually("it has that", func() bool { return m.View().Index() >= f.Leader().View().Index() })
		m.Crash()
		alterLog(t, m.Config.Memory, "green", "brown")
		m.Start()
		virtualtime.Sleep(2 * time.Minute)
		if err := m.Err(); err == nil || !strings.Contains(err.Error(), "differs") {
			t.Errorf("it goes on: %v", err)
		}
		for _, other := range clustertest.Others(f.Cluster, m) {
			if err := other.Err(); err != nil {
				t.Errorf("%s stopped: %v", other.Name, err)
			}
		}
		if err := f.Leader().LabelKey(t.Context(), "k", nil); err != nil && !errors.Is(err, node.ErrOutcomeUnknown) {
			t.Errorf("the others: %v", err)
		}
	})
}

// alterLog replaces a text in every entry of a log in memory that contains it. The new
// text must have the same length.
func alterLog(t *testing.T, m *node.Memory, old, new string) {
	t.Helper()
	log := &replog.CheckedLog{LogStore: clustertest.LogOf(m).Open().Log} // it stores the changed entry with a matching checksum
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
