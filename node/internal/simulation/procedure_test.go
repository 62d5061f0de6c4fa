package simulation_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// newBackupPath names a file that a procedure may write.
func (w *world) newBackupPath() string { return filepath.Join(w.folder, w.unique("backup-%04d")) }

func (w *world) keepProcedureBackups() {
	paths, _ := filepath.Glob(filepath.Join(w.folder, "backup-*"))
	for _, path := range those(paths, func(path string) bool { return !w.imported[path] }) {
		file, err := os.ReadFile(path)
		must(err)
		w.say("  the procedure has written a backup")
		w.keepBackup(file)
		w.imported[path] = true
	}
}

// backupBefore returns the backup from before a rekey, or "" if it was begun without one.
func (w *world) backupBefore(r api.Rekey) string {
	if path := w.before[r.FormerKCV]; w.imported[path] {
		return path
	}
	return ""
}

// dueProcedure returns the procedure that begins a rekey, goes on with it, or ends it.
func (w *world) dueProcedure(withoutEscrow bool) operator.Procedure {
	d, r := w.rekey()
	before := w.backupBefore(r)
	switch r.Step {
	case api.RekeyRetire:
		return operator.Retire{Before: before, WithoutComparison: before == "", After: w.newBackupPath()}
	case api.RekeyDone:
		before = w.newBackupPath()
		w.before[d.KCV] = before
	}
	hosts := w.rewrapRequest().RekeyHosts
	terms := api.CeremonyTerms{NotLost: w.notLost()}
	return operator.Rekey{Before: before, Resume: true, Hosts: hosts, WithoutEscrow: withoutEscrow, Terms: terms}
}

// stepProcedure does one step, and approves its ceremonies. If the process is killed, any operator resumes.
func (w *world) stepProcedure(p operator.Procedure) (state operator.State, err error) {
	c := w.operator()
	next := pick(w, []caller{c, w.operator()})
	w.say("%v does a step of %T", c, p)
	view, asked := w.newestView(), w.now()
	err = w.interrupted(c, next, 12, func(ctx context.Context, op *operator.Operator) (err error) {
		state, err = op.Step(ctx, p)
		return err
	})
	if err != nil {
		w.judgeStop(next, p, err, view, asked)
		return state, err
	}
	for _, opened := range state.Ceremonies {
		w.completeApprovals(opened)
	}
	return state, nil
}

// completeApprovals adds the approvals that a ceremony lacks.
func (w *world) completeApprovals(c api.Ceremony) {
	others := those(shuffled(w, w.cluster.Operators), func(p *person) bool {
		return !slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Name == p.Name })
	})
	for _, p := range others[:max(0, c.Needed-len(c.Approvals))] {
		request := sign(p, fsm.DomainApproval, c)
		w.ask(w.somewhere(p), api.CeremonyApprove, request, nil, api.CodeWrongState, api.CodeExpired)
	}
}

// judgeStop checks that a procedure has stopped for a cause. view is the state at the time asked, when it began.
func (w *world) judgeStop(c caller, p operator.Procedure, err error, view *fsm.View, asked time.Time) {
	blocked, ok := errors.AsType[*operator.Blocked](err)
	if strings.Contains(err.Error(), "DKEK shares are not yet verified") { // rekey.md: "Those without a scratch device need a drill"
		w.say("  it waits for drills")
		refusalsDue.require(w.lackedScratch, "%v", err)
		return
	} else if !ok {
		w.say("  it fails")
		w.requireNoFalseAlarm(c, err)
		if refusal, ok := errors.AsType[*api.Error](err); ok && !w.meansTryAgain(refusal) {
			w.requireDue(refusal, view, asked)
		}
		return
	}
	w.say("  blocked: %s", blocked.Guard)
	due := w.outage // a node that was away shows an old step
	switch blocked.Guard {
	case operator.GuardObstacle:
		w.requireDue(&api.Error{Message: err.Error()}, view, asked)
		return
	case operator.GuardEscrow:
		w.requireObstacle(c, p.(operator.Rekey))
		due = len(w.dkekCopies) > 0
	case operator.GuardDevices:
		due = due || w.faulty
	case operator.GuardComparison: // its hint: "because you restored an earlier backup, pass --no-compare"
		due = w.restored
		clear(w.before)
	}
	refusalsDue.require(due, "%s: %v", blocked.Guard, err)
}

// requireObstacle checks that the check of a rekey knows of the stop for an escrow.
func (w *world) requireObstacle(c caller, p operator.Rekey) {
	w.execute(process{caller: c}, func(ctx context.Context, op *operator.Operator) error {
		found, err := op.CheckRekey(ctx, operator.ClusterChange{Hosts: p.Hosts, NotLost: p.Terms.NotLost})
		statusHolds.require(err != nil || w.outage || len(found.Obstacles) > 0,
			"the rekey stops for an escrow, and its check finds no obstacle")
		return err
	})
}

// runProcedure runs a rekey or its retire to the end, in a cluster without faults. Up to three processes are killed.
func (w *world) runProcedure() {
	w.settle()
	w.denyLeftovers()
	w.freeCards()
	p, err := w.dueProcedure(w.oneIn(2)), errKilled
	for kills := w.rand.IntN(4); err == errKilled; kills-- {
		next := process{caller: w.operator()}
		if kills > 0 {
			next = w.doomed(next.caller, 30)
		}
		w.say("%v runs %T", next.caller, p)
		next.whileWaiting = func() {
			_, r := w.rekey()
			for _, id := range r.Ceremonies {
				w.completeApprovals(w.ceremony(id))
			}
		}
		view, asked := w.newestView(), w.now()
		err = w.execute(next, func(ctx context.Context, op *operator.Operator) error {
			_, err := op.Run(ctx, p)
			return err
		})
		if err != nil && err != errKilled {
			w.judgeStop(next.caller, p, err, view, asked)
			return
		}
	}
	_, r := w.rekey()
	rekey, isRekey := p.(operator.Rekey)
	resumable.require(r.Step == api.RekeyDone && rekey.Before == "" || isRekey && r.Step == api.RekeyRetire,
		"%T is done, and the step %s is due", p, r.Step)
	if rekey.Resume = false; rekey.Before != "" {
		// rekey.md: "With `--before` it fails if only step 5 is left."
		err := w.execute(process{caller: w.operator()}, func(ctx context.Context, op *operator.Operator) error {
			_, err := op.Step(ctx, rekey)
			return err
		})
		statusHolds.require(err != nil, "a second rekey succeeds, and the DKEK stays the same")
	}
}
