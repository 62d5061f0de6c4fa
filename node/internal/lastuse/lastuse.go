// Package lastuse tracks who last used each key version, so that operators can check before they delete a key.
//
// Key operations are too frequent to record in the replicated log. Instead, the [Tracker] of the node that receives
// a request records it in memory, and saves its records to a file in the background. To report on a key, a node
// queries all members. The result is only advisory: no safety check depends on it, and tracking never causes an
// operation to fail.
//
// A deleted version is destroyed only after a waiting period, during which its state is [fsm.Pending] and the
// deletion can be cancelled. Refused requests are tracked too, because they show that a version is still needed.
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
	// minSaveInterval is the minimum time between periodic writes of the file. A large file is written less often,
	// so that the writes average at most about maxSaveRate bytes per second.
	minSaveInterval = 10 * time.Second
	maxSaveRate     = 64 << 10
	// repeatSaveInterval replaces minSaveInterval while the same versions are merely used again, to spare flash memory.
	repeatSaveInterval = 10 * time.Minute
)

// Tracker records the key operations requested at this node, and queries the other members for their records.
// It is safe for concurrent use.
type Tracker struct {
	node           *local.Node
	history        *history
	cachedRefusals atomic.Pointer[[]Event] // the members' refusals of versions pending deletion; see [Tracker.Refresh]
}

// Open returns a tracker with the events in the node's file. If the file is missing or unreadable, the tracker's
// history starts at the current time.
func Open(n *local.Node) *Tracker {
	events, err := loadHistory(n)
	if err != nil {
		events = newHistory(n.Now().UnixMilli())
		if !errors.Is(err, fs.ErrNotExist) {
			n.Logger().Warn("cannot read when keys were last used; this node starts a new history, "+
				"and the keys themselves are not affected",
				"file", fileName, "reason", err)
		}
	}
	return &Tracker{node: n, history: events}
}

func loadHistory(n *local.Node) (*history, error) {
	content, err := n.Files().Read(fileName)
	if err != nil {
		return nil, err
	}
	return decode(content)
}

// Start registers the handlers for other members' queries, and saves the file periodically until the node closes.
func (t *Tracker) Start() {
	local.Handle(t.node, MethodQueryKey, t.handleQueryKey)
	local.Handle(t.node, methodQueryPending, t.handleQueryPending)
	t.node.Go(t.saveLoop)
}

// RecordOperation records a successful key operation.
func (t *Tracker) RecordOperation(caller local.Caller, verb fsm.Verbs, key string, version uint64) {
	t.history.add(t.newEvent(caller, verb, key, version))
}

// RecordRefusal records that an authorised caller requested a key version that is not enabled.
func (t *Tracker) RecordRefusal(caller local.Caller, verb fsm.Verbs, key string, version *fsm.Version) {
	e := t.newEvent(caller, verb, key, version.N)
	e.Refused = true
	if version.State == fsm.Pending {
		e.DeleteAfter = version.DeleteAfter
	}
	t.history.add(e)
}

// RecordLookup records a client's lookup as a refusal if the version is pending deletion. A client such as the SSH
// agent looks up a key before it signs and then refuses locally, so the node sees only the lookup.
//
// A lookup by the client that deleted the version is ignored, since that client is only checking the result.
func (t *Tracker) RecordLookup(caller local.Caller, key string, version *fsm.Version) {
	deletedByCaller := version.Deleted != nil && version.Deleted.By.Fingerprint == caller.Fingerprint
	if version.State == fsm.Pending && !deletedByCaller {
		t.RecordRefusal(caller, fsm.List, key, version)
	}
}

func (t *Tracker) newEvent(caller local.Caller, verb fsm.Verbs, key string, version uint64) Event {
	if caller.Kind == local.CallerSelf { // the host program; other nodes display the event too, so name this node
		caller.Kind, caller.Name = local.CallerMember, t.node.Name()
	}
	return Event{
		Key: key, Version: version, At: t.node.Now().UnixMilli(), Caller: caller.Name, Kind: caller.Kind, Verb: verb,
	}
}

// saveLoop saves the history periodically if it has changed, and a last time when ctx is cancelled. It logs only the
// first of consecutive failures.
func (t *Tracker) saveLoop(ctx context.Context) {
	interval := minSaveInterval
	lastSaveFailed := false
	var lastSaveAt time.Time
	for running := true; running; {
		running = wait.Sleep(ctx, interval) // false once ctx is cancelled
		// Reset the flags before encoding, so that an event that arrives during the save changes them again.
		urgent := t.history.urgent.Swap(false) || lastSaveFailed
		if running && !urgent && time.Since(lastSaveAt) < repeatSaveInterval {
			continue
		}
		alreadySaved := t.history.saved.Swap(true)
		if alreadySaved && !urgent {
			continue
		}
		lastSaveAt = time.Now()
		size, err := t.save()
		if err != nil {
			t.history.saved.Store(false)
			if !lastSaveFailed {
				t.node.Logger().Warn("cannot save when keys were last used, will retry; a restart loses unsaved times",
					"file", fileName, "reason", err)
			}
		}
		lastSaveFailed = err != nil
		interval = max(minSaveInterval, time.Duration(size/maxSaveRate)*time.Second)
	}
}

// save writes the history to the file, unless disk space is low. It returns the encoded size even if the write fails.
func (t *Tracker) save() (size int, err error) {
	content, err := t.history.encode()
	size = len(content)
	if err != nil {
		return size, err
	}
	if dir, onDisk := t.node.Files().(*datadir.Tracked); onDisk {
		if err := datadir.CheckSpace(datadir.DiskUsage(string(dir.Dir)), fileName, int64(size)); err != nil {
			return size, err
		}
	}
	return size, t.node.Files().Write(fileName, content)
}
