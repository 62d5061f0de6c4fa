package device

import (
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

const (
	// createsPause is how long no key must have been made before this device loads those of other
	// devices.
	createsPause = 250 * time.Millisecond
	// maxLate is the longest time for which keys are not loaded because others are made.
	maxLate = 30 * time.Second
)

// newVersions are versions that other devices made and that this one has not loaded yet, because
// more keys are being made. Loading and proving them took about a quarter of the processor time of a
// create. Nobody waits for it, except where the key's policy asks for more copies: such versions
// are never here. A use of a key loads it at once.
type newVersions struct {
	mu    sync.Mutex
	refs  map[fsm.VersionRef]bool
	since time.Time // when the first of refs was made
	last  time.Time // when the newest version was made
	many  bool      // more versions were made shortly before that one
	own   int       // versions that this device made since the last look at all versions
}

// add notes versions that were made just now, some of them by this device.
func (l *newVersions) add(refs []fsm.VersionRef, own int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if len(refs)+own > 0 {
		l.many = len(refs)+own > 1 || now.Sub(l.last) < createsPause
		l.last = now
	}
	l.own += own
	l.keep(refs, now)
}

// keep adds versions of which the first was made at since. With mu held.
func (l *newVersions) keep(refs []fsm.VersionRef, since time.Time) {
	if len(refs) == 0 {
		return
	}
	if len(l.refs) == 0 {
		l.refs, l.since = make(map[fsm.VersionRef]bool), since
	}
	if since.Before(l.since) {
		l.since = since
	}
	for _, ref := range refs {
		l.refs[ref] = true
	}
}

// putBack returns versions of take that were not loaded.
func (l *newVersions) putBack(refs []fsm.VersionRef, since time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.keep(refs, since)
}

// left returns how long versions since then must wait; 0: they may be loaded. With mu held.
func (l *newVersions) left(since time.Time) time.Duration {
	if !l.many {
		return 0
	}
	return max(0, min(createsPause-time.Since(l.last), maxLate-time.Since(since)))
}

// mustWait reports whether versions since then must wait.
func (l *newVersions) mustWait(since time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.left(since) > 0
}

// due returns how long it takes until there is something to load; 0: there is now.
func (l *newVersions) due() (left time.Duration, any bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.left(l.since), len(l.refs) > 0
}

// take removes all versions if they may be loaded now, and returns them with the time of the first.
func (l *newVersions) take() (refs map[fsm.VersionRef]bool, since time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.own = 0
	if l.left(l.since) == 0 {
		refs, l.refs = l.refs, nil
	}
	return refs, l.since
}

func (l *newVersions) waits(ref fsm.VersionRef) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.refs[ref]
}

// count adds the versions that the last look at all versions did not include.
func (l *newVersions) count(p Progress) Progress {
	l.mu.Lock()
	defer l.mu.Unlock()
	p.Total += len(l.refs) + l.own
	p.Done += l.own
	return p
}

// lookAtNew starts reconcile for new versions: at once if their makers wait for more copies, and
// otherwise when no more are made.
func (r *Reconciler) lookAtNew(context.Context) (time.Duration, error) {
	urgent := r.noteNew()
	left, any := r.late.due()
	if urgent || any && left == 0 {
		wake(r.reconciles)
	}
	if any {
		return left, nil
	}
	return 0, nil
}

// noteNew notes the versions that were made since the last call. It reports whether reconcile has
// something to do at once.
func (r *Reconciler) noteNew() (urgent bool) {
	refs, all := r.membership.State.Made()
	view := r.node.View()
	var late []fsm.VersionRef
	own := 0
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, ref := range refs {
		version, ok := view.Version(ref.Key, ref.N)
		if !ok {
			continue
		}
		key, ok := view.KeyByID(ref.Key)
		held, _ := r.device.slots.holds(ref)
		switch {
		case held, r.device.creations.inFlight(version.Request):
			own++
		case !ok || version.Material.Maker == r.node.ID() || r.short(view, key, version):
			urgent = true
		default:
			late = append(late, ref)
		}
	}
	r.late.add(late, own)
	return urgent || !all
}
