package keys

import (
	"cmp"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
)

// chooseEncryptionVersion returns the number of the key version under which to encrypt new data.
// Normally that is the requested version, or the newest if requested is 0.
//
// The exception concerns an embedded node that replicates its state through the Raft log of its host
// program. If the host is restored from a backup, that log goes back in time, and the node has two
// states:
//
//   - view is the newer state, which the node had saved before the restore. Operations continue to use it.
//   - logView is the older state of the backup. It takes over once the operators confirm the restore.
//
// A version is called retained if logView has it, and has neither deleted it nor scheduled its
// deletion. Any other version will be lost, and with it everything that was encrypted under it.
//
// If the version is not retained and requested is 0, the function therefore falls back to the newest
// enabled version that is. If the caller requested a specific version, or there is no fallback, it
// returns an error. That error is suppressed until the node has detected the restore, because logView
// also lags behind view while the log is replayed after an ordinary restart.
func (k *Keys) chooseEncryptionVersion(view *fsm.View, key *fsm.Key, requested uint64) (uint64, error) {
	membership, err := k.node.Membership()
	if err != nil {
		return 0, err
	}
	number := cmp.Or(requested, key.Newest)
	logView := membership.State.Machine.State() // the state that results from the log alone
	isLogViewOlder := membership.State.LagsBehind(view)
	if !isLogViewOlder || isVersionRetained(logView, key.ID, number) {
		return number, nil
	}

	fallback := newestRetainedVersion(view, logView, key)
	if requested == 0 && fallback > 0 {
		return fallback, nil
	}

	restoredErr := k.node.HostRestoredErr()
	if restoredErr == nil {
		// No restore has been detected. The log may simply not have been replayed yet, and the host may
		// need this very operation to replay it.
		return number, nil
	}
	advice := "no other version can be used instead"
	if fallback > 0 {
		advice = fmt.Sprintf("use %s@%d instead", key.Name, fallback)
	}
	return 0, fmt.Errorf("node: cannot encrypt with %s@%d: "+
		"the host program was restored from a backup in which that version is missing or deleted, "+
		"so the encrypted data would be lost; %s: %w", key.Name, number, advice, restoredErr)
}

// newestRetainedVersion returns the number of the newest version of key that is enabled in view and
// retained in logView, or 0 if there is none.
func newestRetainedVersion(view, logView *fsm.View, key *fsm.Key) uint64 {
	var newest uint64
	for version := range view.Versions(key.ID) {
		if version.State == fsm.Enabled && isVersionRetained(logView, key.ID, version.N) {
			newest = version.N
		}
	}
	return newest
}

// isVersionRetained reports whether view has the given key version, and has neither deleted it nor
// scheduled its deletion.
func isVersionRetained(view *fsm.View, key fsm.KeyID, number uint64) bool {
	version, ok := view.Version(key, number)
	return ok && (version.State == fsm.Enabled || version.State == fsm.Disabled)
}
