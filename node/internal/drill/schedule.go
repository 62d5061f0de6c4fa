package drill

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file opens drills on a schedule. Each node with a configured interval periodically checks its History,
// which holds the last drill that succeeded (Succeeded) and the last one with any outcome (Ended). Once the
// last success is older than the interval, the node opens a drill in its own scratch device. That drill then
// waits for the operators' approval like any other.

const (
	// scheduledPurpose is the Purpose that identifies the ceremony request of a scheduled drill.
	scheduledPurpose = "scheduled drill"
	// approvalTimeout is how long operators have to approve. It is just below the state machine's limit.
	approvalTimeout = fsm.MaxCeremonyTTL - time.Hour
	// longRetryDelay applies after a drill was denied, expired or failed.
	longRetryDelay = 24 * time.Hour
	// shortRetryDelay applies after a drill was interrupted by a restart (OutcomeLost) or invalidated by
	// another change (OutcomeVoid). It also applies after the scratch device was unusable.
	shortRetryDelay = 10 * time.Minute
)

// dueAt returns the time at which the last successful drill becomes too old, or the zero time if there
// is none.
func (h History) dueAt(interval time.Duration) time.Time {
	if h.Succeeded == nil {
		return time.Time{}
	}
	return time.UnixMilli(h.Succeeded.Time).Add(interval)
}

// nextAttemptAt returns the time at which to open the next drill. Normally that is the due time. If the
// last drill did not succeed, the retry delay must also have passed.
func (h History) nextAttemptAt(interval time.Duration) time.Time {
	due := h.dueAt(interval)
	if h.Ended == nil || h.Ended.Outcome == fsm.OutcomeSuccess {
		return due
	}
	delay := longRetryDelay
	if h.Ended.Outcome == fsm.OutcomeLost || h.Ended.Outcome == fsm.OutcomeVoid {
		delay = shortRetryDelay
	}
	if retryAt := time.UnixMilli(h.Ended.Time).Add(min(delay, interval)); retryAt.After(due) {
		return retryAt
	}
	return due
}

// nextID returns the ceremony ID for the next scheduled drill. Nodes with the same history derive the
// same ID, so if several of them open the drill at once, the state machine accepts only one.
func (h History) nextID(cluster *fsm.Cluster) (id fsm.CeremonyID) {
	content := append([]byte("keycustodian scheduled drill\x00"), cluster.ID[:]...)
	content = binary.BigEndian.AppendUint64(content, cluster.Incarnation)
	if h.Ended != nil {
		content = append(content, h.Ended.Ceremony[:]...)
	}
	sum := sha256.Sum256(content)
	copy(id[:], sum[:])
	return id
}

// hasKeys reports whether there is something that a drill could restore.
func hasKeys(view *fsm.View) bool { return view.Count(fsm.TableKeys) > 0 }

// findOpenDrill returns an open drill, preferring a scheduled one, or nil if none is open.
func findOpenDrill(view *fsm.View) (row *fsm.Ceremony, scheduled bool) {
	for c := range view.OpenCeremonies() {
		if c.Kind != fsm.CeremonyDrill {
			continue
		}
		if request, err := fsm.ParseCeremonyRequest(c.Open); err == nil && request.Purpose == scheduledPurpose {
			return c, true
		}
		row = c
	}
	return row, false
}

// runSchedule withdraws a drill that is no longer needed, and opens one if it is due. If opening fails, it
// stores the error for [Manager.Status]. Only the first of consecutive failures is logged.
func (d *Manager) runSchedule(ctx context.Context) {
	// While backing off, skip the attempt and retain the stored error. If no drill needs opening any more,
	// continue, so that the error is cleared.
	backingOff := time.Since(d.scratchFailedAt) < min(shortRetryDelay, d.interval)
	if backingOff && d.shouldOpen(d.node.View()) {
		return
	}

	stepCtx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	d.withdrawIfRedundant(stepCtx)
	current := schedule{interval: d.interval}
	err := d.openIfDue(stepCtx)
	if err != nil && ctx.Err() == nil { // ignore errors during shutdown
		current.lastError = api.Plain(hints.Explain(err))
	}
	previous := d.setSchedule(d.node.ID(), current)
	if current.lastError != "" && previous.lastError == "" {
		d.node.Logger().Warn("drill: cannot open the scheduled drill, will retry",
			"reason", current.lastError)
	}
}

// shouldOpen reports whether this node's schedule requires a new drill now.
func (d *Manager) shouldOpen(view *fsm.View) bool {
	openDrill, _ := findOpenDrill(view)
	if openDrill != nil || !hasKeys(view) {
		return false
	}
	now := d.node.Now()
	next := d.history.Value().nextAttemptAt(d.interval)
	return !now.Before(next)
}

// openIfDue opens a scheduled drill if one is due. It checks the local state first, which is cheap, and
// then the latest state, in which another node may already have opened or completed a drill.
func (d *Manager) openIfDue(ctx context.Context) error {
	if !d.shouldOpen(d.node.View()) {
		return nil
	}
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	d.recordFromState(view)
	cluster, _ := view.Cluster()
	history := d.history.Value()
	if !d.shouldOpen(view) {
		return nil
	}
	if err := d.checkCanOpen(ctx, view); err != nil {
		return err
	}
	return d.openScheduledDrill(ctx, cluster, history)
}

// openScheduledDrill opens the drill that follows history, and logs a request for the operators' approval.
func (d *Manager) openScheduledDrill(ctx context.Context, cluster *fsm.Cluster, history History) error {
	reason := "no drill is known to have succeeded"
	if last := history.Succeeded; last != nil {
		reason = "the last successful drill was at " + formatTime(local.FromLogTime(last.Time))
	}
	info, err := d.ceremonies.OpenDrill(ctx, ceremony.Options{ID: history.nextID(cluster),
		Purpose: scheduledPurpose, Reason: reason, Expires: approvalTimeout})
	switch {
	case errors.Is(err, fsm.Exists): // another node opened the drill first
		return nil
	case errors.Is(err, fsm.WrongState): // typically, the scratch device is unusable
		d.scratchFailedAt = time.Now() // back off, because each attempt opens the scratch device
		return err
	case err != nil:
		return err
	}
	if info.Opener == d.node.ID() {
		d.node.Logger().Warn(
			"drill: a scheduled drill needs the operators' approval: "+hints.For(cause.ApprovalNeeded, info.ID),
			"reason", reason, "approvals", info.Needed, "expires", local.FromLogTime(info.Expires))
	}
	return nil
}

// checkCanOpen returns an error if a drill could not succeed now. It also returns one if half of the limit
// on open ceremonies is in use, because the other half is reserved for operators.
func (d *Manager) checkCanOpen(ctx context.Context, view *fsm.View) error {
	openCount := 0
	for c := range view.OpenCeremonies() {
		if ceremony.IsClientRequest(c.Kind) {
			continue // these ceremonies have separate quotas
		}
		openCount++
		if ceremony.MayEndDrill(c.Kind) { // a reshare, for example, would invalidate the drill
			return fmt.Errorf("the %s ceremony %s must finish first", c.Kind, c.ID)
		}
	}
	if openCount >= fsm.MaxOpenCeremonies/2 {
		return fmt.Errorf("%d ceremonies are already open, and a scheduled drill waits until there are fewer than %d",
			openCount, fsm.MaxOpenCeremonies/2)
	}
	return d.ceremonies.CheckEnoughShares(ctx, view)
}

// withdrawIfRedundant closes the scheduled drill that this node opened, if it has no approvals yet and
// another drill has succeeded since it was opened.
func (d *Manager) withdrawIfRedundant(ctx context.Context) {
	row, scheduled := findOpenDrill(d.node.View())
	lastSuccess := d.history.Value().Succeeded
	mayWithdraw := scheduled && row.Opener == d.node.ID() && len(row.Approvals) == 0
	if !mayWithdraw || lastSuccess == nil {
		return
	}
	// Index and Opened are log indexes, which are comparable only within one incarnation.
	cluster, _ := d.node.View().Cluster()
	succeededSinceOpening := lastSuccess.Incarnation == cluster.Incarnation && lastSuccess.Index >= row.Opened
	if !succeededSinceOpening {
		return
	}
	detail := "withdrawn: drill " + lastSuccess.Ceremony.String() + " has succeeded meanwhile"
	if err := d.ceremonies.CloseAsFailed(ctx, row.ID, detail); err != nil {
		d.node.Logger().Info("drill: cannot withdraw a drill that is no longer needed, will retry", "reason", err)
	}
}

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }
