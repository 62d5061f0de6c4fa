package simulation_test

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// signPlan returns the signatures of enough operators over a plan.
func (w *world) signPlan(plan *node.RecoveryPlan) (all []fsm.Approval) {
	for _, p := range w.enoughOperators() {
		op := operator.New(operator.Config{Signer: p.Key})
		review, err := op.ReviewRecovery(plan.Statement, nil)
		must(err)
		approval, err := op.ApproveRecovery(w.ctx(), review)
		must(err)
		all = append(all, approval)
	}
	return all
}

// endangersKeys reports whether a plan warns that no blank device could get the keys. People then do not sign it.
func endangersKeys(plan *node.RecoveryPlan) bool {
	return strings.Contains(strings.Join(plan.Notes, "\n"), "the keys would survive only in the devices")
}

// restoreHost returns the host to one of its snapshots. The custodians' plan must name what that undoes.
func (w *world) restoreHost() {
	tried := those(w.backups, func(b *backup) bool { // the host's log retains the present servers
		return b.snapshot != nil && w.isOwn(b) && slices.Equal(b.members, w.memberNames())
	})
	b := pick(w, tried)
	w.settle()
	if fit := those(tried, w.restorable()); len(fit) > 0 && !w.oneIn(3) {
		b = pick(w, fit)
	}
	need(b.state().Digest() != w.members[0].View().Digest()) // no custodian would notice it
	held := w.heldVersions()
	time.Sleep(time.Millisecond) // a node records a removal just after it applies it
	present, incarnation := maps.Clone(w.clients), w.members[0].View().Incarnation()
	b, plan := w.resumeHost(b)
	for _, p := range bearers {
		if w.grants[p].fingerprint != b.grants[p].fingerprint {
			delete(present, p.Name) // the client of that name is another one now, as is a token added in a new cluster
		}
	}
	w.returnTo(b.model, b.at)
	notes := strings.Join(slices.Concat(plan.Notes, plan.Commands), "\n")
	for _, name := range slices.Sorted(maps.Keys(w.clients)) {
		// Clients that were removed after the backup stay removed, and the plan names them. One of an earlier
		// incarnation may instead have been lost in a restore.
		staysRemoved := strings.Contains(notes, "client "+name+" was removed")
		warned := strings.Contains(notes, "client "+name+" has access, but was removed")
		if present[name] != nil {
			// A node's backup can still record the removal of a client that has since been added again or restored.
			isFalseWarning := warned && !slices.Contains(w.removedClients, name)
			rights.require(!staysRemoved && !isFalseWarning, "the plan calls %s removed: %q", name, plan.Notes)
			continue
		}
		keysStop.require(staysRemoved || warned || b.state().Incarnation() != incarnation,
			"the plan does not name the removed client %s: %q", name, plan.Notes)
		if staysRemoved {
			delete(w.clients, name)
		}
	}
	for _, t := range w.thefts {
		// stolen.md, on the restore of a host: "The plan names the other devices, with the command that records each."
		t.reported = t.reported && !strings.Contains(notes, "device retire "+t.serial)
	}
	for _, v := range those(b.inState(api.VersionPending), func(v *version) bool { return v.due.After(b.at) }) {
		statusHolds.require(strings.Contains(notes, v.name),
			"the plan does not name %v, which waits for its deletion: %q", v, plan.Notes)
	}
	w.checkDeletionsUnderLaterRules(b.rules, b.at)
	w.recordQuarantine(held)
	if w.recovered {
		w.afterLostMembers()
	}
}

// resumeHost follows restore.md. If the custodians refuse the backup or warn of it, the host is restored again
// from a later one, as they advise. It returns the backup with which they go on.
func (w *world) resumeHost(b *backup) (*backup, *node.RecoveryPlan) {
	var plan *node.RecoveryPlan
	if b.governs != w.governs || !w.restorable()(b) {
		later := w.backUp()
		w.putHostBack(b)
		keysStay.eventually(func() string {
			plan, err := w.cluster.Leader().PlanNewIncarnation(w.ctx(), "the host was restored")
			if err == nil && endangersKeys(plan) || err != nil && strings.Contains(err.Error(), " backup") {
				return ""
			}
			return fmt.Sprintf("%v has former operators or a lost DKEK, and nothing advises another: %v", b, err)
		})
		b = later
	}
	w.putHostBack(b)
	allEnds.eventually(func() string {
		var err error
		m := w.cluster.Leader()
		if plan, err = m.PlanNewIncarnation(w.ctx(), "the host was restored"); err == nil {
			err = m.BeginIncarnation(w.ctx(), plan, w.signPlan(plan))
		}
		if err != nil {
			return err.Error()
		}
		return ""
	})
	return b, plan
}

func (w *world) putHostBack(b *backup) {
	w.fault("the host is put back to %v", b)
	err := w.cluster.Leader().Embedder.Raft.Restore(b.meta, bytes.NewReader(b.snapshot), time.Minute)
	allEnds.require(err == nil, "the host's restore: %v", err)
	time.Sleep(pick(w, []time.Duration{time.Second, 40 * time.Second}))
}
