package hostlog

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"sync"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// rollbackFile records how far this node's state was when its host was put back to an earlier
// state. It has the format of the mark. It stays until a new incarnation begins: by its index
// alone, the state would soon look complete again.
const rollbackFile = "put-back"

// HostRestoredError refuses every change after the host's log was put back, for example from a
// backup. A change could undo a part of what the custodians have agreed on since that backup.
// Meanwhile, keys can be used as without a quorum, but nothing is encrypted under a version that the
// backup lacks: that is refused with this error too. [Node.PlanNewIncarnation] leads out of this
// state.
//
// A host that leaves the custodians' section out of a snapshot, or out of what it restores, causes
// the same error. Correct that first. If other members still have the state, nothing was put back,
// and this member must get their state by a snapshot.
type HostRestoredError struct {
	Had uint64 // the index of the last entry that this node had applied
	// incarnation is the one in which it had applied that entry.
	incarnation uint64
}

func newHostRestoredError(from replog.Position) error {
	return &HostRestoredError{Had: from.Index, incarnation: from.Incarnation}
}

// IncarnationBeforeRestore returns the incarnation in which a node was when its host was put back. It refuses
// changes until a later one begins.
func IncarnationBeforeRestore(err *HostRestoredError) uint64 { return err.incarnation }

func (e *HostRestoredError) Error() string {
	return fmt.Sprintf("the host's log was put back to before entry %d, which this node has applied: "+
		"operators have to approve a new incarnation (unless the host left the custodians' section out of a snapshot: correct that first)", e.Had)
}

func (e *HostRestoredError) Unwrap() error { return replog.ErrHostRestored }

// olderLeaderError: the leader proved that it has everything, and that is less than this member has. So
// the host was put back, and this member does not have the restored state yet.
type olderLeaderError struct{ leader, own uint64 }

func (e *olderLeaderError) Error() string {
	return fmt.Sprintf("the leader's state ends at entry %d, and this node has applied entry %d: the host was put back, and has not restored this member yet",
		e.leader, e.own)
}

// Is makes the error an ErrNoLeader: this member cannot get the newest state.
func (e *olderLeaderError) Is(target error) bool { return target == replog.ErrNoLeader }

// awaitRestore waits until the replica was restored more often than that. It returns why if this takes
// too long.
func (l *Log) awaitRestore(ctx context.Context, restores uint64, timeoutErr error) error {
	ctx, cancel := context.WithTimeout(ctx, barrierTimeout)
	defer cancel()
	for {
		changed := l.AppliedChanged()
		if l.config.Replica.restores.Load() != restores {
			return l.Err()
		}
		select {
		case <-changed:
		case <-l.failed:
			return l.Err()
		case <-ctx.Done():
			return timeoutErr
		}
	}
}

// rollbackDetector notices and remembers that the state was put back.
type rollbackDetector struct {
	files datadir.Files

	mu        sync.Mutex
	from      replog.Position // how far the state was; zero: it was not put back
	confirmed bool            // had was compared with all that the host's log has, since the node was opened
}

func openRollbackDetector(files datadir.Files) (*rollbackDetector, error) {
	p := &rollbackDetector{files: files}
	content, err := files.Read(rollbackFile)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err == nil {
		p.from, err = replog.ParsePosition(content)
	}
	if err != nil {
		return nil, fmt.Errorf("node: %s: %w", rollbackFile, err)
	}
	return p, nil
}

// check fails if the state was put back. has is the position of a state with everything that the
// host's log has. had is the furthest position that this node has reached. back is the position
// from which a Restore took the replica back while it ran, or zero: without it, new entries would
// soon bring has beyond had. After a start, the replica may not have come as far as had again.
func (p *rollbackDetector) check(current, highest, rolledBackFrom replog.Position) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.from != (replog.Position{}) && current.Incarnation > p.from.Incarnation {
		if err := p.files.Remove(rollbackFile); err != nil {
			return operr.Wrap(err, "begin a new incarnation")
		}
		p.from = replog.Position{}
	}
	// A whole incarnation may have passed since the last check.
	if p.from == (replog.Position{}) || p.from.Incarnation < max(highest.Incarnation, rolledBackFrom.Incarnation) {
		if rolledBackFrom == (replog.Position{}) && !current.Before(highest) {
			return nil
		}
		if highest.Before(rolledBackFrom) {
			highest = rolledBackFrom
		}
		if err := p.files.Write(rollbackFile, replog.EncodePosition(highest)); err != nil {
			return operr.Wrap(err, "note that the host was put back")
		}
		p.from = highest
	}
	return newHostRestoredError(p.from)
}

// recordResult records that a state with everything in the host's log was compared, and with what result.
func (p *rollbackDetector) recordResult(result error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.confirmed = errors.Is(result, replog.ErrHostRestored)
}

// knownErr returns the error of check while the state has everything that the host's log has, and no new
// incarnation has begun. Unlike check, it writes nothing.
func (p *rollbackDetector) knownErr(current, rolledBackFrom replog.Position) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.confirmed && current.Incarnation <= p.from.Incarnation:
		return newHostRestoredError(p.from)
	case rolledBackFrom != replog.Position{}:
		return newHostRestoredError(rolledBackFrom)
	}
	return nil
}
