package ceremony

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Get returns the ceremony with the given ID. If this node's replicated state does not contain it, Get
// looks again in the latest state, since the ceremony may just have been opened through another node.
func (m *Manager) Get(ctx context.Context, id fsm.CeremonyID) (info *Info, err error) {
	// DecideWithRecheck calls the function again with the latest state if the first call finds nothing.
	err = m.node.DecideWithRecheck(ctx, m.node.View(), func(view *fsm.View) (err error) {
		row, ok := view.Ceremony(id)
		if !ok {
			return local.CeremonyNotFound(id)
		}
		info, err = m.buildInfo(view, row)
		return err
	})
	return info, err
}

// List returns the open and closed ceremonies in this node's replicated state, newest first. It
// omits any whose request cannot be parsed.
func (m *Manager) List() []*Info {
	view := m.node.View()
	var list []*Info
	for row := range view.Ceremonies() {
		if info, err := m.buildInfo(view, row); err == nil {
			list = append(list, info)
		}
	}
	slices.Reverse(list)
	return list
}

// Approve commits a signed approval of a ceremony on behalf of caller. The replicated state
// verifies the signature, so caller need not be the signer. requestID identifies retries of the
// same call. If it is zero, a new one is generated.
func (m *Manager) Approve(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, id fsm.CeremonyID, approval fsm.Approval,
) error {
	body := &fsm.CeremonyApprove{Ceremony: id, Approval: approval}
	_, err := m.node.Propose(ctx, m.node.NewCommand(caller, requestID, body))
	return err
}

// Deny is like [Manager.Approve], but commits a signed denial and the reason for it.
func (m *Manager) Deny(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, id fsm.CeremonyID,
	denial fsm.Approval, reason string,
) error {
	body := &fsm.CeremonyDeny{Ceremony: id, Denial: denial, Reason: reason}
	_, err := m.node.Propose(ctx, m.node.NewCommand(caller, requestID, body))
	return err
}

// buildInfo combines the replicated record of a ceremony with the status of its runner, the goroutine that
// performs this node's steps in the ceremony.
func (m *Manager) buildInfo(view *fsm.View, row *fsm.Ceremony) (*Info, error) {
	req, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return nil, err
	}
	info := &Info{Ceremony: *row, Terms: req, Index: view.Index()}

	// The request for a provision, which sets up a blank device, can announce that a reshare will follow. That
	// reshare is the provision's successor. It has Cited set and is covered by the provision's approvals, so
	// its Needed stays 0.
	if !row.Cited {
		// Govern identifies the operator set that approves the request. It may be an old one, which
		// this node knows only if it has pinned it, that is, verified it and stored it locally.
		if operators, ok := m.pinnedOperators.Lookup(req.Govern); ok {
			info.Needed = view.Needed(row, req, operators)
		}
	}
	info.Steps = m.listSteps(view, row, req)
	info.Warnings = m.survey.Warnings(view, row, req) // what the approvers should know before they sign
	if successor := view.Successor(row.ID); successor != nil {
		info.Successor = successor.ID
	}

	if r := m.findRunner(row.ID); r != nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		info.Doing = r.activity
		if r.lastErr != nil {
			info.Trouble = hints.Explain(r.lastErr)
		}
	}
	return info, nil
}

// errorReportDelay is how long a runner must have been failing before [Manager.StepErrors] reports it.
const errorReportDelay = 5 * time.Second

// StepErrors returns the latest error of each ceremony in which this node's steps have been failing
// for longer than errorReportDelay.
func (m *Manager) StepErrors() map[fsm.CeremonyID]error {
	m.mu.Lock()
	runners := slices.Collect(maps.Values(m.runners))
	m.mu.Unlock()

	errs := make(map[fsm.CeremonyID]error)
	for _, r := range runners {
		r.mu.Lock()
		if r.lastErr != nil && time.Since(r.failingSince) > errorReportDelay {
			errs[r.id] = r.lastErr
		}
		r.mu.Unlock()
	}
	return errs
}

// findRunner returns the runner of a ceremony, or nil if there is none.
func (m *Manager) findRunner(id fsm.CeremonyID) *runner {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.runners[id]
}

// describeUnfinishedSteps describes what an expired ceremony was waiting for, as in "it waited for
// node-a to deal". It returns "" if the ceremony was approved and has no unfinished steps.
func (m *Manager) describeUnfinishedSteps(view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) string {
	if row.Approved == 0 {
		return "it was not approved"
	}
	var unfinished []string
	for _, step := range m.listSteps(view, row, req) {
		if !step.Done {
			unfinished = append(unfinished, step.Name+" to "+step.What)
		}
	}
	if len(unfinished) == 0 {
		return ""
	}
	return "it waited for " + strings.Join(unfinished, ", ")
}

// Info describes a ceremony as this node sees it. Its fields mirror those of the public type
// node.CeremonyInfo.
type Info struct {
	fsm.Ceremony // the record in the replicated state

	// Terms is the parsed ceremony request. Ceremony.Open holds its signed encoding.
	Terms *fsm.CeremonyRequest
	// Needed is the total number of approvals required. It is 0 if the ceremony needs none of its
	// own, or if this node has not pinned the operator set that the request names.
	Needed int
	// Steps lists the tasks of all participating nodes.
	Steps []Step
	// Doing is this node's most recent activity in the ceremony, as text for display.
	Doing string
	// Trouble is the error of this node's most recent step, or "". It omits the errors of a node that is
	// still catching up, whose steps are expected to fail. Doing and Trouble are both empty once the
	// ceremony's runner has exited.
	Trouble string
	// Successor is the reshare that followed this provision, or zero if there is none.
	Successor fsm.CeremonyID
	// Index is the log index of the state from which this information was read.
	Index uint64
	// Warnings lists what the approvers should know before they sign.
	Warnings []string
}

// A Step is a task that one node has to perform in a ceremony.
type Step struct {
	Node dkek.NodeID
	Name string // the node's name, or its ID if it is not a member
	// What names the task: "deal", "hold" (store a new share), "prove", "import", "rewrap", "check",
	// "write" (a share file), or "write NAME" (the escrow file of the person NAME).
	What string
	Done bool // the replicated state records the task as complete
}
