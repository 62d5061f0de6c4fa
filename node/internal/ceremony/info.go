package ceremony

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Get is Node.Ceremony.
func (c *Manager) Get(ctx context.Context, id fsm.CeremonyID) (info *Info, err error) {
	err = c.node.DecideWithRecheck(ctx, c.node.View(), func(view *fsm.View) (err error) {
		row, ok := view.Ceremony(id)
		if !ok {
			return local.CeremonyNotFound(id)
		}
		info, err = c.buildInfo(view, row)
		return err
	})
	return info, err
}

// List is Node.Ceremonies.
func (c *Manager) List() []*Info {
	view := c.node.View()
	var list []*Info
	for row := range view.Ceremonies() {
		if info, err := c.buildInfo(view, row); err == nil {
			list = append(list, info)
		}
	}
	slices.Reverse(list)
	return list
}

// Approve hands in an operator's approval in a caller's name. The state verifies the signature, so the
// caller need not be that operator. A zero request ID is replaced by a new one.
func (c *Manager) Approve(ctx context.Context, caller local.Caller, request fsm.RequestID, id fsm.CeremonyID, approval fsm.Approval) error {
	_, err := c.node.Propose(ctx, c.node.NewCommand(caller, request, &fsm.CeremonyApprove{Ceremony: id, Approval: approval}))
	return err
}

// Deny is [Manager.Approve] for a denial.
func (c *Manager) Deny(ctx context.Context, caller local.Caller, request fsm.RequestID, id fsm.CeremonyID, denial fsm.Approval, reason string) error {
	_, err := c.node.Propose(ctx, c.node.NewCommand(caller, request, &fsm.CeremonyDeny{Ceremony: id, Denial: denial, Reason: reason}))
	return err
}

func (c *Manager) buildInfo(view *fsm.View, row *fsm.Ceremony) (*Info, error) {
	open, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return nil, err
	}
	info := &Info{Ceremony: *row, Terms: open, Index: view.Index()}
	if !row.Cited {
		// This node knows the k of an earlier operator set only if it has pinned that set.
		if set, ok := c.pinnedOperators.Lookup(open.Govern); ok {
			info.Needed = view.Needed(row, open, set)
		}
	}
	info.Steps, info.Warnings = c.listSteps(view, row, open), c.survey.Warnings(view, row, open)
	if successor := view.Successor(row.ID); successor != nil {
		info.Successor = successor.ID
	}
	if r := c.findRunner(row.ID); r != nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		info.Doing = r.activity
		if r.lastErr != nil {
			info.Trouble = r.lastErr.Error()
		}
	}
	return info, nil
}

// errorReportDelay is how long the steps of a ceremony have failed before others are told.
const errorReportDelay = 5 * time.Second

// StepErrors returns why this node cannot do its part of ceremonies.
func (c *Manager) StepErrors() map[fsm.CeremonyID]error {
	c.mu.Lock()
	runners := slices.Collect(maps.Values(c.runners))
	c.mu.Unlock()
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

func (c *Manager) findRunner(id fsm.CeremonyID) *runner {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.runners[id]
}

// describeUnfinishedSteps says what an expired ceremony was waiting for.
func (c *Manager) describeUnfinishedSteps(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) string {
	if row.Approved == 0 {
		return "it was not approved"
	}
	var waited []string
	for _, s := range c.listSteps(view, row, open) {
		if !s.Done {
			waited = append(waited, s.Name+" to "+s.What)
		}
	}
	if len(waited) == 0 {
		return ""
	}
	return "it waited for " + strings.Join(waited, ", ")
}

// Info is a ceremony as this node sees it.
type Info struct {
	fsm.Ceremony
	Terms     *fsm.CeremonyRequest // Open, parsed
	Needed    int                  // approvals that it takes; 0 for a cited reshare
	Steps     []Step
	Doing     string         // what this node is doing
	Trouble   string         // why its last attempt failed
	Successor fsm.CeremonyID // the reshare that followed a provision; zero: none yet
	Index     uint64         // applied index of this answer
	Warnings  []string       // for its approvers
}

// Step is one thing that one node does in a ceremony.
type Step struct {
	Node dkek.NodeID
	Name string // of the node
	What string // "deal", "hold", "prove", "import", "rewrap", "check", "write", "write NAME" of a person
	Done bool
}
