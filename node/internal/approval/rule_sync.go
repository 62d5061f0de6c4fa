package approval

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// The approval rules of keys are stored in two places: in the replicated state, and pinned on each node's
// disk (see [PinnedRules]). The state is ahead when a new rule has been committed, and the disk is ahead
// after the cluster was restored from an older backup. This file synchronises them in both directions.

// ruleSyncInterval is how often syncAllRules runs if no change wakes it. Scaled by
// [local.Node.ScaleTimeout], it is also the timeout for reinstating the rules of one key in the
// replicated state.
const ruleSyncInterval = 2 * time.Second

// Start registers the peer calls of this package, and starts a goroutine that keeps the pinned rules and
// the replicated state in step until the node stops. The goroutine pins new rules and versions, and
// reinstates pinned rules that a restore has removed from the state.
func (r *PinnedRules) Start(membership *local.Membership) {
	local.Handle(r.node, MethodRulePinned, r.handleRulePinned)
	local.Handle(r.node, MethodRuleMissing, r.handleRuleMissing)
	changed := membership.State.Watch(fsm.TableRules, fsm.TableVersions)
	r.node.StartChangeLoop(changed, ruleSyncInterval, r.syncAllRules)
}

// syncAllRules is one pass of the goroutine of Start. It stores its errors in r.syncErrs.
func (r *PinnedRules) syncAllRules(ctx context.Context) {
	// Just after the node has started, its state may lack a rule only because it is still catching up. So
	// no rule is reinstated until a quorum has confirmed the state.
	caughtUp := r.node.ConfirmedSinceStart()
	view := r.node.View()
	if view.Count(fsm.TableRules) == 0 && !r.anyPinned.Load() {
		return
	}

	errs := map[string]error{}
	for _, name := range r.keysWithRules(view) {
		pinned, err := r.verifyAndPin(view, name)
		if err == nil && caughtUp {
			err = r.restoreToLog(ctx, pinned)
		}
		if err != nil {
			errs[name] = err
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.syncErrs = errs
}

// keysWithRules returns the sorted names of the keys that have a rule, either in view or pinned. It
// includes rules that require no approval.
func (r *PinnedRules) keysWithRules(view *fsm.View) []string {
	r.mu.RLock()
	names := slices.Collect(maps.Keys(r.byName))
	r.mu.RUnlock()
	for rule := range view.NewestRules() {
		names = append(names, rule.Name)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// restoreToLog reinstates the rules in pinned that are missing from the replicated state, as they are
// after a restore from an older backup. It does nothing if the state has the newest pinned rule, or one
// with a higher number.
//
// It first cancels the deletions of the key's versions that the restored state may have scheduled (see
// cancelPendingDeletions). It then proposes each missing rule with its original request and signatures.
func (r *PinnedRules) restoreToLog(ctx context.Context, pinned *pinnedRule) error {
	newest := pinned.latest()
	inState := r.node.View().Rule(newest.Name).Ref() // nil if the state has no rule for the key
	if inState != nil && (inState.Number > newest.Number || *inState == *newest.Ref()) {
		return nil
	}

	missingErr := fmt.Errorf("the cluster state is missing rule %d of key %s (%s), which this node still enforces",
		newest.Number, newest.Name, newest.Rule)
	var numInState uint64
	if inState != nil {
		numInState = inState.Number
	}
	if numInState == newest.Number {
		return missingErr // the state has a different rule under this number, which cannot be replaced
	}

	ctx, cancel := context.WithTimeout(ctx, r.node.ScaleTimeout(ruleSyncInterval))
	defer cancel()
	if err := r.cancelPendingDeletions(ctx, newest); err != nil {
		return fmt.Errorf("%w: %w", missingErr, err)
	}
	// Chain holds all the key's rules in order, numbered from 1, so the state has the first numInState of them.
	// Open is the request that a rule's approvers signed.
	for _, record := range pinned.Chain[numInState:] {
		command := &fsm.RuleRestore{Open: record.Open, Approvals: record.Approvals}
		if _, err := r.node.ProposeAsSelf(ctx, command); err != nil {
			return fmt.Errorf("%w: %w", missingErr, err)
		}
	}
	return nil
}

// SyncErrs returns an error for each key whose rules the goroutine of Start could not pin or reinstate
// in its most recent pass. The errors are sorted by key name.
func (r *PinnedRules) SyncErrs() (errs []error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, name := range slices.Sorted(maps.Keys(r.syncErrs)) {
		errs = append(errs, r.syncErrs[name])
	}
	return errs
}
