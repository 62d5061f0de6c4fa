package describe

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// LoweredProtections returns warnings about the protections that a single command would weaken. A protection is a
// safeguard that the cluster's status assesses, such as that every key has a working device.
//
// simulate is the method of [safety.Projection] that applies the command's effect on nodeID to the status. If the
// status cannot be read, the result is nil, and reporting the failure is left to the command itself.
func LoweredProtections(
	ctx context.Context, c *client.Client, simulate func(*safety.Projection, string), nodeID string,
) (warnings []string) {
	status, err := c.ClusterStatus(ctx)
	if err != nil {
		return nil
	}

	after := safety.NewProjection(status)
	simulate(after, nodeID)
	for _, effect := range after.Effects() {
		// The command is meant to leave one device fewer, so that needs a warning only if the result is unsafe.
		if effect.Bad || effect.Name != api.ProtectionKeyDevices {
			warnings = append(warnings, "afterwards "+api.OneLine(effect.Text))
		}
	}
	return append(warnings, keepOldDeviceWarnings(ctx, c, after.UnusableClasses())...)
}

// keepOldDeviceWarnings returns a warning that names the key versions of the given classes which no member's device can
// hold, if there are any.
func keepOldDeviceWarnings(ctx context.Context, c *client.Client, classes []api.KeyClass) []string {
	if len(classes) == 0 {
		return nil
	}
	const maxNamed = 10
	var versions []string
	for key, err := range c.Keys(ctx, api.KeyListQuery{Limit: api.MaxPage}) {
		if err != nil {
			return nil // the caller's warning still counts the versions
		}
		for _, v := range key.Versions {
			inClass := func(class api.KeyClass) bool { return class.Type == key.Type && class.BlobKind == v.BlobKind }
			isUsable := v.State == api.VersionEnabled || v.State == api.VersionDisabled
			if isUsable && len(v.Homes) == 0 && slices.ContainsFunc(classes, inClass) {
				versions = append(versions, fmt.Sprintf("%s@%d", key.Name, v.Number))
			}
		}
		if len(versions) > maxNamed {
			versions = append(versions[:maxNamed], "and more")
			break
		}
	}
	if len(versions) == 0 {
		return nil
	}
	return []string{"no other node's device can hold " + api.OneLine(strings.Join(versions, ", ")) + ": " +
		hints.For(cause.VersionsStranded)}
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
			warnings = append(warnings, o.Name+" will still have an escrow share "+
				"of the DKEK: "+hints.For(cause.ShareToRevoke))
		}
	}
	return warnings
}
