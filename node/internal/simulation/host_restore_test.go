package simulation_test

import (
	"bytes"
	"slices"
	"time"
)

// hostBackups returns the snapshots of the host whose restore the members would notice.
func (w *world) hostBackups() []*backup {
	return those(w.backups, func(b *backup) bool { // the host's log retains the present servers
		isUsable := b.snapshot != nil && w.isOwn(b) && slices.Equal(b.members, w.memberNames())
		return isUsable && b.state().Digest() != w.newestView().Digest()
	})
}

// rollBackHost returns the host to one of its snapshots. The members retain the present state, so the restore must
// lose nothing.
func (w *world) rollBackHost() {
	b := pick(w, w.hostBackups())
	w.fault("the host is put back to %v", b)
	err := w.cluster.Leader().Embedder.Raft.Restore(b.meta, bytes.NewReader(b.snapshot), time.Minute)
	allEnds.require(err == nil, "the host's restore: %v", err)
	time.Sleep(pick(w, []time.Duration{time.Second, 40 * time.Second}))
}
