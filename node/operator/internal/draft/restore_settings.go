package draft

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// draftWithSettings is like [restorer.draftRestore], and adds the result of [restorer.compareSettings] to the review.
func (r *restorer) draftWithSettings(ctx context.Context, choice authorChoice) (engine.Draft, error) {
	d, err := r.draftRestore(ctx, choice)
	if err == nil && len(r.codes) > 0 && !r.hasBegun {
		d.Restore.Lines = append(d.Restore.Lines, r.compareSettings(ctx)...)
	}
	return d, err
}

// compareSettings warns of the settings that the previous members had and the new nodes are missing, such as audit
// sinks, backup schedules and the Transit port.
func (r *restorer) compareSettings(ctx context.Context) (lines []review.Line) {
	previous, next := safety.SettingsByNode{}, safety.SettingsByNode{}
	for m := range r.evidence.Merged.Members() {
		previous[m.Name] = m.ValidSettings()
		if slices.ContainsFunc(r.nodes, func(n fsm.RestoreNode) bool { return n.ID == m.ID }) {
			next[m.Name] = previous[m.Name]
		}
	}
	for _, code := range r.codes {
		state, _ := r.QuerySetupState(ctx, joiningMember(code).Endpoint, nil) // if it fails, the settings are unknown
		next[code.Name] = (*fsm.MemberSettings)(state.MemberSettings)
	}
	for _, effect := range safety.CompareSettings(previous, next) {
		if effect.Bad {
			lines = append(lines, review.Line{Label: "WARNING", Text: effect.Text, Warning: true, Unverified: true})
		}
	}
	return lines
}
