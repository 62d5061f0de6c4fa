package simulation_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func (*restoring) prepare(*world) []*person { return nil }

func (*restoring) refuses(*world, error) bool { return false } // completeRequest has dealt with all refusals

func (r *restoring) restart(w *world, m *member) {
	if w.restart(m); slices.Contains(r.spares, m) {
		w.setUpSpare(m, r.before.state)
	}
}

func (r *restoring) plan(ctx context.Context, op *operator.Operator) (*operator.Plan, error) {
	return op.PlanRestore(ctx, r.Restore)
}

// follow is the program of the other operators, who give the same command as soon as the author's plan is posted.
func (r *restoring) follow(ctx context.Context, op *operator.Operator) error {
	retry.Sleep(ctx, time.Second)
	p, err := r.plan(ctx, op)
	if err == nil && p.Mine { // a node loses the posted plans when it switches, until the author posts them again
		retry.Sleep(ctx, 10*time.Second)
		p, err = r.plan(ctx, op)
	}
	switch {
	case err != nil || p.State == api.PlanDone:
		return err
	case p.Mine:
		return errors.New("the author's plan is not found")
	}
	if err := op.ApprovePlan(ctx, p); err != nil {
		return err
	}
	return op.FollowPlan(ctx, p, operator.PlanOptions{})
}

// tryPlan gives the command, and does not approve the plan.
func (r *restoring) tryPlan(s *session) (p *operator.Plan, err error) {
	err = s.alone(s.author, func(ctx context.Context, op *operator.Operator) (err error) {
		p, err = r.plan(ctx, op)
		return err
	})
	return p, err
}

// completeRequest adds what the refusals of the command advise, and reports whether it then yields a plan. Each refusal
// must have its cause.
func (r *restoring) completeRequest(s *session) bool {
	untried := shuffled(s.world, s.dkekCopies)
	if r.disaster == majorityLost && s.oneIn(2) {
		untried = nil // people do not find their files yet
	}
	r.at = pick(s.world, r.futureHolders(s.world))
	tryNextFiles := func() {
		r.files, r.DKEK = nil, nil
		if len(untried) > 0 {
			r.files, untried = untried[0], untried[1:]
			r.DKEK = r.files.source(r.at)
		}
	}
	for tryNextFiles(); ; {
		p, err := r.tryPlan(s)
		provisions := func(step operator.PlanStep) bool { return step.Kind == "provision" }
		if err == nil && len(r.spares) > 0 && !slices.ContainsFunc(p.Steps, provisions) {
			refusalsDue.require(r.files == nil && r.AcceptLoss, "the plan leaves %v blank", r.spares)
			s.say("  the blank nodes could not get the DKEK, and are left out")
			s.crashAll(r.spares)
			s.members = those(s.members, func(m *member) bool { return !slices.Contains(r.spares, m) })
			if r.spares, r.Nodes = nil, nil; len(s.members) == 0 {
				return false
			}
			continue
		}
		if err == nil && r.missesOperatorChange(s.world) {
			s.say("  only the author's cluster file is as old as the backups")
			return false
		}
		if err == nil {
			s.say("  the restore starts from %v (reinstated: %v), with %v", r.base, r.Reinstate, r.files)
			r.review = fmt.Sprint(p.Lines)
			return true
		}
		hint := operator.Hint(err)
		s.say("  refused: %.300v (%.200s)", err, hint)
		blocked, _ := errors.AsType[*operator.Blocked](err)
		lacksDKEK := blocked != nil && blocked.Guard == operator.GuardEscrow
		switch {
		case lacksDKEK && r.files != nil, strings.Contains(hint, "other DKEK") && len(untried) > 0:
			tryNextFiles()
		case strings.Contains(hint, "--threshold") && r.Threshold == 0:
			r.Threshold = len(s.members)/2 + 1
		case strings.Contains(hint, "--trust") && r.Trust == nil:
			for _, e := range those(r.given, func(e evidence) bool { return !e.isSignedByMemberOf(r.before.state) }) {
				r.Trust = append(r.Trust, e.path)
			}
			refusalsDue.require(r.Trust != nil, "members have signed all backups: %v", err)
		case strings.Contains(hint, "--base") && r.Base == "":
			refusalsDue.require(len(r.uncontained()) > 0, "%v contains all evidence: %v", r.base, err)
			if r.Base = r.base.path; r.Base == "" && r.disaster == logsLost { // a node's backup has no name here
				r.base = r.given[0]
				r.Base = r.base.path
			} else if r.Base == "" {
				r.Base = r.survivors[0].Name
			}
		case strings.Contains(hint, "--accept-loss") && !r.AcceptLoss:
			r.AcceptLoss = true
		default:
			refusalsDue.require(r.mayBeImpossible(s.world), "%v (%s)", err, hint)
			return false
		}
	}
}

// futureHolders returns the members at which files can be entered: those that are new or held a share, or else all.
func (r *restoring) futureHolders(w *world) []*member {
	isHolder := func(state *fsm.View, m *member) bool {
		sharing, _ := state.ProvenSharing()
		return slices.ContainsFunc(sharing.Plan.Holders, func(h dkek.Holder) bool { return h.Node == m.ID() })
	}
	holders := those(w.members, func(m *member) bool {
		return slices.Contains(r.spares, m) || (isHolder(r.before.state, m) && isHolder(r.base.state, m))
	})
	if len(holders) == 0 {
		return w.members
	}
	return holders
}

// missesOperatorChange reports whether the operators have changed after the backups, and no survivor can supply that.
func (r *restoring) missesOperatorChange(w *world) bool {
	return r.base.backup != nil && len(r.survivors) == 0 && r.base.backup.governs != w.governs
}

// mayBeImpossible reports whether the model has a reason why no options make the restore possible.
func (r *restoring) mayBeImpossible(w *world) bool {
	b := r.base.backup
	if b == nil {
		return false
	}
	if r.missesOperatorChange(w) {
		return true
	}
	was, _ := b.state().ProvenSharing()
	last, _ := r.before.state.ProvenSharing()
	if was.Hash != last.Hash && len(w.goodHolders(r.before.state, last.Plan)) < 2 && len(r.survivors) > 1 {
		return true // two members must confirm shares that are later than the base
	}
	if was.Hash != last.Hash && !r.before.state.Contains(b.state()) && len(r.survivors) > 0 {
		return true // the survivors' shares need not follow from those of a lost history
	}
	return !r.isRestorable(b) // a rekey ends with the erasure of the former shares
}

// tryEarlySwitches lets the author run without approvals. It then lets the lost majority return for a while, after
// enough operators have signed.
func (r *restoring) tryEarlySwitches(s *session) {
	runBriefly := func(who *person, run program) {
		err := s.alone(who, func(ctx context.Context, op *operator.Operator) error {
			ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
			defer cancel()
			return run(ctx, op)
		})
		s.say("  %s runs alone: %.200v", who.Name, err)
		s.cluster.Refresh()
		for _, m := range s.members {
			switchIsDue.require(m.View().Incarnation() <= r.before.state.Incarnation(), "%v has switched", m)
		}
	}
	runBriefly(s.author, s.drive)
	if r.disaster != majorityLost {
		return
	}
	file := s.shown().file
	resume := func(ctx context.Context, op *operator.Operator) error {
		p, err := op.ReadPlan(ctx, file)
		if err != nil {
			return err
		}
		return op.FollowPlan(ctx, p, operator.PlanOptions{})
	}
	runBriefly(s.approvers[0], r.follow)
	s.say("  the lost members return for a while")
	for _, m := range r.lost {
		m.Start()
	}
	allEnds.eventually(func() string { // until there is a leader, which appends an entry
		if err := s.once(caller{s.author, r.survivors[0]}, [16]byte{}, api.ClusterBackup, nil, new([]byte)); err != nil {
			return err.Error()
		}
		return ""
	})
	runBriefly(s.author, resume)
	s.crashAll(r.lost)
	time.Sleep(15 * time.Second)
	runBriefly(s.author, resume)
	s.cancel(s.author)
	allEnds.require(r.completeRequest(s), "the restore has become impossible") // a rekey may have advanced
}

// A plannedCrash is the crash of a node during its switch.
type plannedCrash struct {
	of      *member
	reached atomic.Bool
	// afterSwitches is the number of switches at the last of which all processes and some nodes are killed.
	afterSwitches int
}

// run gives the command until the plan is done.
func (r *restoring) run(s *session) {
	s.approverRuns = func(planProgress) program { return r.follow }
	s.attend = func(now planProgress) error { return r.attend(s, now) }
	s.incident = []func() error{nil, s.restartNodes, s.leave}[s.rand.IntN(3)]
	switch s.rand.IntN(3) {
	case 0:
		r.crash.afterSwitches = 1 + s.rand.IntN(len(s.members))
	case 1:
		if r.disaster == hostRolledBack {
			break // a member of a host's log has no switch of its own
		}
		m, point := pick(s.world, s.members), pick(s.world, []string{"restore checked", "restore recorded"})
		r.crash.of, s.disturbed = m, true
		network := s.cluster.Network
		clustertest.OnFailpoint(m.Node, func(_ context.Context, at string) error {
			if at != point {
				return nil
			}
			network.Crash(m.Host)
			r.crash.reached.Store(true)
			return errKilled
		})
	}
	for s.runToEnd() != nil {
		s.awaitRest()
	}
	s.requireNothingLeft()
	s.cluster.Refresh()
}

func (r *restoring) attend(s *session, now planProgress) error {
	s.cluster.Refresh()
	if r.crash.reached.Swap(false) {
		s.say("  %v crashes during its switch", r.crash.of)
		r.restart(s.world, r.crash.of)
	}
	if r.crash.afterSwitches > 0 && strings.Contains(now.detail, ": switching ") {
		if r.crash.afterSwitches--; r.crash.afterSwitches == 0 {
			s.killAll()
			s.restartNodes()
			return s.leave()
		}
	}
	needsFiles := func(c *fsm.Ceremony) bool { return c.Kind == fsm.CeremonyReshare }
	if r.files != nil && slices.ContainsFunc(slices.Collect(r.at.View().OpenCeremonies()), needsFiles) {
		socket := s.cluster.Socket(r.at.Member)
		defer socket.Close()
		r.files.enter(operator.New(operator.Config{Client: socket}), fsm.CeremonyReshare) // fails until it is approved
	}
	return nil
}
