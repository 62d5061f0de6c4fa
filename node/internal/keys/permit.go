package keys

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// ProposeWithPermit calls propose for a command, after it has asked for the approvals that dual control demands,
// if any. The state checks and uses them up.
func (k *Keys) ProposeWithPermit(ctx context.Context, command fsm.Command, propose func() error) error {
	lacks := func(view *fsm.View) *fsm.Permit {
		command.Time = k.node.Now().UnixMilli()
		return fsm.MissingPermit(view, command)
	}
	if lacks(k.node.View()) == nil {
		if err := propose(); !errors.Is(err, fsm.Unapproved) { // otherwise this node's state was behind
			return err
		}
	}
	if err := k.AwaitPermit(ctx, lacks); err != nil {
		return err
	}
	if err := k.CheckChange(ctx, command.Body); err != nil { // the log may have come to need a key during the wait
		return err
	}
	return propose()
}

// AwaitPermit returns nil as soon as lacks returns nil for the state. Until then it keeps a ceremony open for
// what is lacking, and waits for the approvals as long as the context's Asking says.
func (k *Keys) AwaitPermit(ctx context.Context, lacks func(*fsm.View) *fsm.Permit) error {
	asking, began, opened := approvalOptionsFrom(ctx), time.Now(), false
	m, err := k.node.Membership()
	if err != nil {
		return err
	}
	if _, err := k.node.BatchedLatestView(ctx); err != nil {
		return err
	}
	for {
		changed := m.State.Changed()
		view := k.node.View()
		asked := lacks(view)
		if asked == nil {
			return nil
		}
		now := max(view.Time(), k.node.Now().UnixMilli())
		row := findPermitCeremony(view, asked, asking.Reason, now)
		switch {
		case row == nil && opened:
			return &fsm.Error{Code: fsm.Expired, Message: fmt.Sprintf("the request to %s has ended without its approvals", asked)}
		case row == nil:
			if err := k.openPermitCeremony(ctx, asking, asked); err != nil {
				return err
			}
			opened = true
			continue
		case row.Outcome == fsm.OutcomeDenied:
			return &api.Error{Code: api.CodeNotAllowed, Message: fmt.Sprintf("ceremony %v was denied %s", row.ID, row.Detail),
				Hint: "to ask again before it has expired, give another reason"}
		}
		opened = true
		remaining, left := asking.Wait-time.Since(began), time.Duration(row.Expires-now)*time.Millisecond
		if remaining <= 0 {
			return permitPendingError(view, row, asked, left)
		}
		if err := k.awaitStateChange(ctx, changed, min(remaining, left+time.Millisecond)); err != nil {
			return fmt.Errorf("node: ceremony %v still waits for approvals: %w", row.ID, err)
		}
	}
}

// findPermitCeremony returns the open ceremony for what is asked for, else one that denied it for the same reason.
func findPermitCeremony(view *fsm.View, asked *fsm.Permit, reason string, now int64) (denied *fsm.Ceremony) {
	cluster, _ := view.Cluster()
	for c := range view.CeremoniesButUses() {
		if c.Kind != fsm.CeremonyPermit || now > c.Expires {
			continue
		}
		switch o, err := fsm.ParseCeremonyRequest(c.Open); {
		case err != nil || !o.Permit.Covers(asked):
		case c.Outcome == fsm.OutcomeOpen:
			return c
		case c.Outcome == fsm.OutcomeDenied && o.Reason == reason && o.Govern.Number == cluster.Operators.Number:
			denied = c
		}
	}
	return denied
}

// openPermitCeremony opens the ceremony for what is asked for, unless another node has just done so.
func (k *Keys) openPermitCeremony(ctx context.Context, asking ApprovalOptions, asked *fsm.Permit) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	if err := k.node.AwaitKindSupport(ctx, fsm.KindPermitUsed, "dual control"); err != nil { // as after the restore of an older backup
		return err
	}
	err := k.openCeremony(ctx, asking, func(_ context.Context, _ *fsm.View, o *fsm.CeremonyRequest) error {
		o.Kind, o.Permit, o.Purpose = fsm.CeremonyPermit, asked, fmt.Sprintf("%.200s", asked)
		return nil
	})
	if errors.Is(err, fsm.Exists) {
		_, err = k.node.LatestView(ctx)
	}
	return err
}

// permitPendingError is the answer while a change waits for approvals.
func permitPendingError(view *fsm.View, row *fsm.Ceremony, asked *fsm.Permit, left time.Duration) error {
	cluster, _ := view.Cluster()
	needed := cluster.Operators.Approvals
	return &api.Error{
		Code: api.CodeUnapproved,
		Message: fmt.Sprintf("dual control: operators must approve the request to %s: ceremony %v has %d of %d approvals",
			asked, row.ID, len(row.Approvals), needed),
		Hint:    fmt.Sprintf("operators run nodectl ceremony approve %v; then send the same request again", row.ID),
		Pending: &api.Pending{Ceremony: row.ID.String(), Approvals: len(row.Approvals), Needed: needed, SecondsLeft: int64(left / time.Second)},
	}
}
