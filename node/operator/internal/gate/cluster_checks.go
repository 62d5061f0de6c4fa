package gate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// This file checks that a planned ceremony is due: the earlier steps of the plan are done, its own
// step is not, and it is in the replicated log and awaits approval. A single node may be malicious,
// so a majority must confirm these facts. See [Environment] for the details and exceptions.
//
// [Environment.MajorityConfirms] calls a function once for each member that it consults. The ctx that it
// passes directs the requests of g.Session.Client to that member.
//
// "The journal" is the approver's local record of their progress through the plan. c.Open is the encoded
// request of a ceremony c, that is, the bytes to sign.

const (
	// LagTimeout is how long to wait for lagging members to catch up before a check fails. It does not
	// limit how long [Environment.Poll] retries a query that returns an error.
	LagTimeout = 10 * time.Second
	// precheckTTL is how long a result of [Gate.Precheck] remains valid.
	precheckTTL = time.Second
)

// checkAgainstCluster runs the checks of a ceremony that depend on the members' responses, and also
// [CheckStepTerms]. req is the parsed request of c. The error is [ErrApprovalsClosed] if c needs no
// more approvals.
func (g *Gate) checkAgainstCluster(
	ctx context.Context, step *plan.Step, c api.Ceremony, req *fsm.CeremonyRequest,
) error {
	numDone, err := g.awaitEarlierSteps(ctx, step)
	if err != nil {
		return err
	}
	if step.Index >= numDone && g.hasRecentPrecheck(c) {
		// The step is not among those known to be done, and the same bytes have just passed the checks
		// below in Precheck.
		return nil
	}

	requestErr := g.checkRequestForStep(ctx, step, c, req)
	logErr := g.awaitCeremonyInLog(ctx, c)
	// The request also fails its checks if other approvers have completed the step in the meantime.
	// That is harmless, so ErrApprovalsClosed takes precedence over requestErr.
	if requestErr == nil || errors.Is(logErr, ErrApprovalsClosed) {
		return logErr
	}
	return requestErr
}

// checkRequestForStep checks that req agrees with the cluster file and with the terms of step, that
// the step is not yet done, and that req uses the current sharing, if it uses any.
func (g *Gate) checkRequestForStep(
	ctx context.Context, step *plan.Step, c api.Ceremony, req *fsm.CeremonyRequest,
) error {
	if err := g.checkAgainstClusterFile(ctx, step, c, req); err != nil {
		return err
	}
	if err := CheckStepTerms(step, req); err != nil {
		return err
	}
	return g.checkPendingAndSource(ctx, step, req)
}

// hasRecentPrecheck reports whether c, with exactly the same bytes to sign, has passed
// [Gate.Precheck] within precheckTTL.
func (g *Gate) hasRecentPrecheck(c api.Ceremony) bool {
	checkedAt, passed := g.precheckedAt[precheckKey{c.ID, string(c.Open)}]
	return passed && time.Since(checkedAt) < precheckTTL
}

// awaitEarlierSteps waits up to LagTimeout until the steps that must precede step are done. It
// returns how many consecutive steps at the start of the plan are known to be done.
//
// Adjacent steps can form a group, within which they may run in any order. step.GroupStart is the
// index of the first step in the group, or of step itself if it is in no group.
func (g *Gate) awaitEarlierSteps(ctx context.Context, step *plan.Step) (numDone int, _ error) {
	ready, err := g.Env.Poll(ctx, LagTimeout, func() (_ bool, err error) {
		numDone, err = g.Env.SyncCompletedSteps(ctx, step.GroupStart)
		return numDone >= step.GroupStart, err
	})
	if err == nil && !ready {
		// Steps[numDone] is the first step that is not known to be done.
		return numDone, fmt.Errorf("approval was requested too early: %s must be done first", g.Plan.Steps[numDone])
	}
	return numDone, err
}

// checkAgainstClusterFile updates the approver's cluster file, and then checks that req agrees with
// the cluster ID, operators and node keys that are pinned there.
func (g *Gate) checkAgainstClusterFile(
	ctx context.Context, step *plan.Step, c api.Ceremony, req *fsm.CeremonyRequest,
) error {
	operators, err := g.Session.PinnedOperators(ctx)
	if err != nil {
		return err
	}
	if err := g.RefreshMembersForStep(ctx, step); err != nil {
		return err
	}
	return verify.AgainstClusterFile(g.Session.Trust, operators, c.ID, req)
}

// RefreshMembersForStep updates the list of members in the approver's cluster file.
//
// It does nothing if step changes the policy, a client, a key or a rule. A plan may have hundreds
// of such steps, and they need no current list: none of them moves a share, and [CheckParticipants]
// compares the nodes in their ceremonies with the plan.
func (g *Gate) RefreshMembersForStep(ctx context.Context, step *plan.Step) error {
	if _, ok := step.Terms.(plan.Change); ok {
		return nil
	}
	return g.Session.Trust.Refresh(ctx)
}

// checkPendingAndSource checks that step is not yet done. It also checks req.Source, the sharing
// whose shares the ceremony uses or replaces: if there is one, it must be consistent with the plan,
// and a majority must show its epoch and check value as current.
func (g *Gate) checkPendingAndSource(ctx context.Context, step *plan.Step, req *fsm.CeremonyRequest) error {
	pending, err := g.Env.IsStepPending(ctx, step)
	if err != nil {
		return err
	}
	if !pending {
		return fmt.Errorf("the ceremony would repeat %s, which is already done", step)
	}

	if err := CheckSourceSharing(step, req); err != nil {
		return err
	}
	if req.Source == (fsm.SharingRef{}) {
		return nil // the ceremony uses no existing shares
	}

	kcv := req.Source.KCV.String()
	isCurrent, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		status, err := g.Session.Client.DKEKStatus(ctx)
		return status.Epoch == req.Source.Epoch && status.KCV == kcv, err
	})
	if err != nil {
		return err
	}
	if !isCurrent {
		return fmt.Errorf("the ceremony uses a set of DKEK shares (epoch %d) that is not current", req.Source.Epoch)
	}
	if step.AfterNewDKEK {
		// An earlier step has introduced a new DKEK. If that DKEK was generated, the plan cannot state
		// its check value. All later steps must still use the same DKEK, so the journal records the
		// first check value seen here, and RecordNewKCV rejects any other.
		return g.Env.RecordNewKCV(kcv)
	}
	return nil
}

// awaitCeremonyInLog waits up to LagTimeout until a majority has c in its Raft log, with exactly
// the same request (c.Open), and shows it as awaiting approval. It returns [ErrApprovalsClosed] if a
// majority has the same request but shows the ceremony in another state.
//
// This ensures that the state machine has validated the fields that the plan leaves to a node, such
// as the choice of dealers. It also stops a node from collecting signatures for a ceremony that it
// hides from the other members.
func (g *Gate) awaitCeremonyInLog(ctx context.Context, c api.Ceremony) error {
	// An "open" ceremony is one that awaits approval. That is unrelated to the field Open, the request.
	majorityShows := func(wantOpen bool) (bool, error) {
		return g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
			logged, err := g.Session.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: c.ID})
			if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
				return false, nil
			}
			isOpen := logged.State == api.CeremonyOpen
			return bytes.Equal(logged.Open, c.Open) && isOpen == wantOpen, err
		})
	}
	found, err := g.Env.Poll(ctx, LagTimeout, func() (bool, error) {
		open, err := majorityShows(true /* wantOpen */)
		if !open {
			if closed, _ := majorityShows(false /* wantOpen */); closed {
				return false, ErrApprovalsClosed
			}
		}
		return open, err
	})
	if err == nil && !found {
		return errors.New("a majority of the members did not confirm that this ceremony exists")
	}
	return err
}

// A precheckKey identifies a ceremony by its ID and its encoded request, so that a cached result
// does not apply to different bytes under the same ID.
type precheckKey struct{ id, request string }

// Precheck queries the members about a batch of ceremonies before the first is signed, and caches
// the results for [Gate.Authorise]. It discards the results of the previous call.
//
// This is only an optimisation. Submitting a signature is a write to the Raft log, and a follower delays
// its response to the next query until it has learnt of that commit. Alternating between queries and
// signatures is therefore slow.
//
// Precheck handles only steps that change a client, a key or a rule. It stops at the first ceremony of
// another kind of step, at the first one that fails a check, or when half of precheckTTL has passed. It
// reports no error, because Authorise checks the remaining ceremonies in full.
func (g *Gate) Precheck(ctx context.Context, ceremonies []api.Ceremony) {
	g.precheckedAt = map[precheckKey]time.Time{}
	if len(ceremonies) < 2 {
		return // there is nothing to gain
	}
	start := time.Now()
	for _, c := range ceremonies {
		checkedAt := time.Now()
		// Stop early enough that the first results are still valid when they are used.
		outOfTime := checkedAt.Sub(start) > precheckTTL/2
		step, req, err := g.checkAgainstPlan(c, nil /* any step */)
		if err != nil || !step.IsBatchableChange() || outOfTime {
			return
		}
		if err := g.checkAgainstCluster(ctx, step, c, req); err != nil {
			return
		}
		g.precheckedAt[precheckKey{c.ID, string(c.Open)}] = checkedAt
	}
}
