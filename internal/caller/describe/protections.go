package describe

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// LoweredProtections returns warnings about the protections that a single command would weaken, based on the status
// that a node reports. step is the method of [safety.Projection] that simulates the command, and node is the ID to pass
// to it. If the status cannot be read, the result is nil, and reporting the failure is left to the command itself.
func LoweredProtections(
	ctx context.Context, c *client.Client, step func(*safety.Projection, string), node string,
) (warnings []string) {
	st, err := c.ClusterStatus(ctx)
	if err != nil {
		return nil
	} else if st.Protections == nil {
		return []string{"a node before release 0.5.0 cannot tell whether every key keeps a working device"}
	}

	after := safety.NewProjection(st)
	step(after, node)
	for _, e := range after.Effects() {
		if e.Bad || e.Name != api.ProtectionKeyDevices { // having one device fewer is the purpose of the command
			warnings = append(warnings, "afterwards "+api.OneLine(e.Text))
		}
	}
	return warnings
}

// retainedShareWarnings returns a warning for each operator in set who is not in next but has an escrow share.
func retainedShareWarnings(
	ctx context.Context, c *client.Client, set fsm.OperatorSet, next []fsm.Operator,
) (warnings []string) {
	for _, o := range set.Operators {
		if _, stays := (fsm.OperatorSet{Operators: next}).Find(o.Fingerprint()); stays {
			continue
		}
		d, _ := c.DKEKStatus(ctx) // an error is harmless, because the status has the same warning after the removal
		hasShare := func(files api.DKEKFiles) bool { return slices.Contains(files.People, o.Name) }
		if slices.ContainsFunc(d.Files, hasShare) || (d.Escrow != nil && slices.Contains(d.Escrow.People, o.Name)) {
			warnings = append(warnings, o.Name+" keeps an escrow share of the DKEK: "+safety.RevokeShareAdvice)
		}
	}
	return warnings
}
