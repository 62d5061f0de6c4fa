// Package lastuse remembers who last used each version of a key, so that people see it before they delete the key.
//
// Uses are too many for the replicated log. The node that a caller asks notes the use in memory, and writes its notes
// to a file in the background. To report on a key, a node asks all members. The result is only advice: no guard
// depends on it, and no use fails because of it.
package lastuse

import (
	"context"
	"errors"
	"io/fs"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	fileName = "last-uses"
	// minSaveInterval is the least time between two writes of the file. A large file is written less often, so that
	// the writes average at most maxSaveRate bytes a second.
	minSaveInterval = 10 * time.Second
	maxSaveRate     = 64 << 10
)

// Tracker notes the uses at this node, and asks the other members for theirs.
type Tracker struct {
	node      *local.Node
	record    *record
	refreshed atomic.Pointer[[]Event] // the answers of the last Refresh
}

// Open reads the node's file. Without a readable one, uses are known from now on.
func Open(n *local.Node) *Tracker {
	t := &Tracker{node: n}
	content, err := n.Files().Read(fileName)
	if err == nil {
		t.record, err = decode(content)
	}
	if err != nil {
		t.record = newRecord(n.Now().UnixMilli())
		if !errors.Is(err, fs.ErrNotExist) {
			n.Logger().Warn("the last uses of keys cannot be read: this node knows only those from now on", "file", fileName, "reason", err)
		}
	}
	return t
}

// Start registers the calls that other members make, and keeps the file up to date until the node closes.
func (t *Tracker) Start() {
	local.Handle(t.node, MethodQueryKey, t.handleQueryKey)
	local.Handle(t.node, methodQueryPending, t.handleQueryPending)
	t.node.Go(t.saveLoop)
}

// RecordOperation notes a use that has succeeded.
func (t *Tracker) RecordOperation(caller local.Caller, verb fsm.Verbs, key string, version uint64) {
	t.record.add(t.newEvent(caller, verb, key, version))
}

// RecordRefusal notes that a caller who has the right has asked for a version that is not enabled.
func (t *Tracker) RecordRefusal(caller local.Caller, verb fsm.Verbs, key string, version *fsm.Version) {
	e := t.newEvent(caller, verb, key, version.N)
	e.Refused = true
	if version.State == fsm.Pending {
		e.DeleteAfter = version.DeleteAfter
	}
	t.record.add(e)
}

// RecordLookup notes a client's lookup of a version whose deletion is pending. An agent looks a key up before it signs, and
// then refuses by itself, so this is all that a node sees. The client that deleted the version only checks its work.
func (t *Tracker) RecordLookup(caller local.Caller, key string, version *fsm.Version) {
	if version.State == fsm.Pending && (version.Deleted == nil || version.Deleted.By.Fingerprint != caller.Fingerprint) {
		t.RecordRefusal(caller, fsm.List, key, version)
	}
}

func (t *Tracker) newEvent(caller local.Caller, verb fsm.Verbs, key string, version uint64) Event {
	if caller.Kind == local.CallerSelf { // other nodes show this too
		caller.Kind, caller.Name = local.CallerMember, t.node.Name()
	}
	return Event{Key: key, Version: version, At: t.node.Now().UnixMilli(), Caller: caller.Name, Kind: caller.Kind, Verb: verb}
}

func (t *Tracker) saveLoop(ctx context.Context) {
	pause, failing := minSaveInterval, false
	for running := true; running; {
		running = wait.Sleep(ctx, pause)
		if t.record.saved.Swap(true) {
			continue
		}
		size, err := t.save()
		if err != nil {
			t.record.saved.Store(false)
			if !failing {
				t.node.Logger().Warn("the last uses of keys cannot be written: a restart of this node loses them", "file", fileName, "reason", err)
			}
		}
		pause, failing = max(minSaveInterval, time.Duration(size/maxSaveRate)*time.Second), err != nil
	}
}

func (t *Tracker) save() (size int, err error) {
	content, err := t.record.encode()
	if dir, onDisk := t.node.Files().(datadir.Dir); err == nil && onDisk {
		err = datadir.CheckSpace(datadir.DiskUsage(string(dir)), fileName, int64(len(content)))
	}
	if err == nil {
		err = t.node.Files().Write(fileName, content)
	}
	return len(content), err
}
