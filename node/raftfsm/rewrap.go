package raftfsm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// rewrapCheckInterval is how often a server checks for data keys to rewrap while no key changes. This finds the
	// work that a previous leader left, and data keys that were stored or restored after the rotation.
	rewrapCheckInterval = time.Second
	// maxRewrapRetryDelay limits the exponential backoff after failures.
	maxRewrapRetryDelay = time.Minute
	// rewrapTimeout limits one automatic attempt. The next one continues with the remaining data keys.
	rewrapTimeout = 10 * time.Minute
)

// ErrVersionDestroyed indicates that a data key cannot be unwrapped, because the cluster has destroyed the key version
// that wraps it. The values under that data key, if there are any, are lost. Retrying does not help.
var ErrVersionDestroyed = errors.New("the key version is destroyed")

// Rewrap wraps every data key under the newest version of the cluster's key, and returns how many it has rewrapped,
// even after an error. Call it on the leader. The values do not change, and it is safe to retry.
//
// The leader rewraps by itself after each rotation, unless the key has an approval rule. A host needs Rewrap only for
// such a key, or to wait for the result.
//
// Rewrap continues past the data keys that it cannot unwrap, and reports them in its error. The error matches
// [ErrVersionDestroyed] only if Rewrap has rewrapped all data keys except those whose version is destroyed.
func (f *FSM) Rewrap(ctx context.Context) (count int, err error) {
	if f.node == nil {
		return 0, errNoNode
	}
	if err := f.log.Barrier(ctx); err != nil {
		return 0, err
	}
	return f.rewrapKeys(ctx, f.keys.clone())
}

// rewrapKeys rewraps and stores the given data keys, with the results that [FSM.Rewrap] describes.
func (f *FSM) rewrapKeys(ctx context.Context, keys wrappedKeys) (count int, err error) {
	var failedErr, destroyedErr error // each describes one of the skipped data keys
	for id, wrapped := range keys {
		if f.isVersionDestroyed(wrapped) {
			destroyedErr = f.destroyedError(id, wrapped)
			continue
		}
		rewrapped, err := f.sealer.Rewrap(ctx, wrapped)
		if err != nil {
			// Stop if the cause is not this data key, since every other one would fail too.
			if _, probeErr := f.probeKey(ctx); probeErr != nil || ctx.Err() != nil {
				return count, err
			}
			failedErr = fmt.Errorf("data key %x: %w", id, err)
			continue
		}
		if err := (keyStore{f}).Put(ctx, id, rewrapped); err != nil {
			return count, err
		}
		count++
	}
	if example := cmp.Or(failedErr, destroyedErr); example != nil {
		return count, fmt.Errorf("raftfsm: %d of %s could not be rewrapped, such as %w",
			len(keys)-count, words.Count(len(keys), "data key"), example)
	}
	return count, nil
}

// destroyedError returns the error for a data key whose version is destroyed.
func (f *FSM) destroyedError(id keyID, wrapped []byte) error {
	return fmt.Errorf("data key %x under %s@%d: %w", id, f.config.Key, versionOf(wrapped), ErrVersionDestroyed)
}

// rewrapAfterRotations rewraps the data keys of old versions whenever this server is the leader, and retries after
// failures. It compares the data keys with the replicated state, so it need not have seen the rotation. It runs until
// ctx is done or Raft has shut down.
func (f *FSM) rewrapAfterRotations(ctx context.Context) {
	changed := f.nodeState.Watch(fsm.TableKeys, fsm.TableVersions)
	ticker := time.NewTicker(rewrapCheckInterval)
	defer ticker.Stop()
	retryDelay := rewrapCheckInterval
	for f.raft.State() != raft.Shutdown {
		select {
		case <-ctx.Done():
			return
		case <-changed:
		case <-ticker.C:
		}
		err := f.rewrapOldVersions(ctx)
		if err == nil || ctx.Err() != nil {
			retryDelay = rewrapCheckInterval
			continue
		}
		f.logger.Warn("raftfsm: cannot rewrap the data keys under the newest key version, will retry",
			"key", f.config.Key, "reason", err)
		wait.Sleep(ctx, retryDelay)
		retryDelay = min(2*retryDelay, maxRewrapRetryDelay)
	}
}

// rewrapOldVersions rewraps the data keys of the versions that versionsToRewrap returns.
func (f *FSM) rewrapOldVersions(ctx context.Context) error {
	versions := f.versionsToRewrap()
	if len(versions) == 0 {
		return nil
	}
	keys := f.keys.clone()
	maps.DeleteFunc(keys, func(_ keyID, wrapped []byte) bool { return !versions[versionOf(wrapped)] })
	ctx, cancel := context.WithTimeout(ctx, rewrapTimeout)
	defer cancel()
	_, err := f.rewrapKeys(ctx, keys)
	return err
}

// versionsToRewrap returns the set of old key versions whose data keys this server should rewrap now. Only an enabled
// version can unwrap its data keys. The cluster's status reports the others.
func (f *FSM) versionsToRewrap() map[uint64]bool {
	view := f.nodeState.State()
	// The log lags behind view while it is replayed, and after a rollback until the operators restore the cluster.
	// The newest version in view may then be about to be discarded.
	if f.raft.State() != raft.Leader || f.nodeState.LagsBehind(view) {
		return nil
	}
	key, ok := view.Key(f.config.Key)
	if !ok || f.versionState(key.Newest) != fsm.Enabled {
		return nil
	}
	if view.Rule(key.Name).RequiresApproval() {
		return nil // every attempt would send the approvers a request for each data key
	}
	versions := map[uint64]bool{}
	for number := range f.keys.countByVersion() {
		if number < key.Newest && f.versionState(number) == fsm.Enabled {
			versions[number] = true
		}
	}
	return versions
}
