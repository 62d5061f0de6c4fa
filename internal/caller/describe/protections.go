package describe

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// LoweredProtections says which protections a single command lowers, as a node reports the cluster. step is a method of
// [safety.Projection], for a node ID. Without an answer it says nothing, and the command reports the cause.
func LoweredProtections(ctx context.Context, c *client.Client, step func(*safety.Projection, string), node string) (warnings []string) {
	st, err := c.ClusterStatus(ctx)
	if err != nil {
		return nil
	} else if st.Protections == nil {
		return []string{"a node before release 0.5.0 cannot tell whether every key keeps a working device"}
	}
	after := safety.NewProjection(st)
	step(after, node)
	for _, e := range after.Effects() {
		if e.Bad || e.Name != api.ProtectionKeyDevices { // one device less is what the caller asks for
			warnings = append(warnings, "afterwards "+api.OneLine(e.Text))
		}
	}
	return warnings
}

// retainedShareWarnings names the operators of set who have an escrow share, and are not among next.
func retainedShareWarnings(ctx context.Context, c *client.Client, set fsm.OperatorSet, next []fsm.Operator) (warnings []string) {
	for _, o := range set.Operators {
		if _, stays := (fsm.OperatorSet{Operators: next}).Find(o.Fingerprint()); stays {
			continue
		}
		d, _ := c.DKEKStatus(ctx) // the status warns of it later too
		hasShare := func(files api.DKEKFiles) bool { return slices.Contains(files.People, o.Name) }
		if slices.ContainsFunc(d.Files, hasShare) || d.Escrow != nil && slices.Contains(d.Escrow.People, o.Name) {
			warnings = append(warnings, o.Name+" keeps an escrow share of the DKEK: "+safety.RevokeShareAdvice)
		}
	}
	return warnings
}
