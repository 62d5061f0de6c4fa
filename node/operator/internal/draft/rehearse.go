package draft

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// planReserve is the number of bytes reserved in a plan for its members, its operators and the standard set-up steps.
const planReserve = 32 << 10

// RehearseRebuild is a dry run of a rebuild. It checks that the caller's escrow file matches the backup at path, and
// describes what the backup's operators could restore. The last lines are the commands that would repeat what the
// backup is missing. It does not assemble the DKEK.
func (dr *Drafter) RehearseRebuild(ctx context.Context, path string, own localfile.EscrowFile) ([]review.Line, error) {
	r, err := dr.openBackup(ctx, Rebuild{Backup: path})
	if err != nil {
		return nil, err
	}
	file, err := own.Verify(ctx)
	if err != nil {
		return nil, err
	}
	content, err := file.Encode() // own.Content may be in the text form
	if err != nil {
		return nil, err
	}
	// The escrow's dealing plan gives its threshold, and the key check value (KCV) that identifies its DKEK.
	sharing := file.Sharing.Plan
	r.formerFile = dr.Trust.File
	report := dr.findMissing(ctx, r, r.oldCluster.Operators, sharing.KCV, filepath.Dir(own.Name))
	for _, difference := range report {
		if difference.Kind == missing.Outdated {
			dr.Warnf("%s", difference.Text) // at once, because it may explain why the rehearsal fails
		} else {
			r.warn("%s", difference.Text)
		}
	}

	// scanKeys finds the key versions in the backup that the escrow's DKEK can restore.
	keys, err := r.scanKeys(ctx, dr.StartProgress, sharing.KCV.String(), content, nil) // no devices to check
	if err != nil {
		return nil, err
	}
	steps, err := r.draftClientsAndRules(r.oldCluster.Operators)
	if err != nil {
		return nil, err
	}

	lines := []review.Line{
		{Label: "your share", Text: "good: it passes verification, and is labelled with the DKEK of all these keys"},
		{Label: "shares needed", Text: fmt.Sprintf("any %d of %s, whose files must all show the sharing %v",
			sharing.Threshold, wire.JoinTruncated(file.Names()), file.SharingHash())},
	}
	for _, text := range r.describeContents(keys, steps) {
		lines = append(lines, review.Line{Label: "restorable", Text: api.OneLine(text)})
	}
	const limits = "the DKEK was not reconstructed, so only a real rebuild would detect a wrongly generated share " +
		"or a bad wrapped key; other people's escrow files and changes after your last backup were not checked"
	lines = append(lines, review.WarningLines(r.local.Warnings)...)
	lines = append(lines, review.Line{Label: "not verified", Text: limits})
	for _, command := range report.Commands() {
		lines = append(lines, review.Line{Label: "afterwards", Text: api.OneLine(command)})
	}
	return lines, nil
}

// describeContents describes the keys, clients, rules and policy that a rebuild would restore. It adds a warning if
// the steps may exceed the maximum size of a plan.
func (r *rebuilder) describeContents(keys *backupKeys, steps []plan.Terms) (texts []string) {
	for _, class := range keys.sortedClasses() {
		names := keys.byClass[class]
		texts = append(texts, fmt.Sprintf("%s of type %s, for devices that read the format %s: %s",
			words.Count(len(names), "key version"), class.keyType, class.blobKind, wire.JoinTruncated(names)))
	}

	// Group the clients and the keys with rules by their description, and estimate the size of the encoded plan.
	names, size := map[string][]string{}, planReserve
	for _, step := range steps {
		switch c := step.(type) {
		case *plan.RuleChange:
			kind := "the rule " + describe.RuleFromWire(c.After).String() + " for"
			names[kind] = append(names[kind], c.Key)
		case *plan.ClientChange:
			kind := fmt.Sprintf("%ss with a %s:", c.Role, cmp.Or(string(c.Auth), "key"))
			names[kind] = append(names[kind], c.Name)
		}
		encoded, _ := plan.EncodeStep(step)
		size += len(`{"kind":"client","terms":},`) + len(encoded.Terms) // the JSON envelope and its content
	}
	for _, kind := range slices.Sorted(maps.Keys(names)) {
		texts = append(texts, kind+" "+wire.JoinTruncated(names[kind]))
	}
	if size > api.MaxPlan {
		r.warn("the clients and rules may not fit into one plan: see docs/repair/repair-everything.md")
	}
	return append(texts, "the policy: "+describe.Policy(apiform.Policy(r.oldCluster.Policy)))
}
