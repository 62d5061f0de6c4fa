package draft

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// draftWithSettings is like [restorer.draftRestore], and also checks the settings that the new nodes report.
func (r *restorer) draftWithSettings(ctx context.Context, choice authorChoice) (engine.Draft, error) {
	d, err := r.draftRestore(ctx, choice)
	if err != nil || len(r.codes) == 0 || r.hasBegun {
		return d, err
	}
	reported := safety.SettingsByNode{}
	for _, code := range r.codes {
		state, _ := r.QuerySetupState(ctx, joiningMember(code).Endpoint, nil) // if it fails, the settings are unknown
		reported[code.Name] = (*fsm.MemberSettings)(state.MemberSettings)
	}
	d.Restore.Lines = append(d.Restore.Lines, r.compareSettings(reported)...)
	return d, r.checkScratchDevices(d.Steps, reported)
}

// checkScratchDevices returns an error if a new node with hardware could not test a share that is dealt from files.
// The plan would wait for that test after the switch, when no key works.
func (r *restorer) checkScratchDevices(steps []plan.Terms, reported safety.SettingsByNode) error {
	needsTests := func(step plan.Terms) bool {
		reshare, ok := step.(*plan.Reshare)
		return ok && reshare.From != nil && len(reshare.Holders) > 1
	}
	if !slices.ContainsFunc(steps, needsTests) {
		return nil
	}
	for _, code := range r.codes {
		if s := reported[code.Name]; s != nil && !s.Scratch && !devicekind.Named(code.DeviceKind).Software {
			return session.NewBlocked(session.GuardObstacle, hints.For(cause.NewNodeNoScratch),
				fmt.Errorf("node %s has no scratch device in which to test its new DKEK share", code.Name))
		}
	}
	return nil
}

// compareSettings warns of the settings that the previous members had and the new nodes are missing, such as audit
// sinks, backup schedules and the Transit port.
func (r *restorer) compareSettings(reported safety.SettingsByNode) (lines []review.Line) {
	previous, next := safety.SettingsByNode{}, safety.SettingsByNode{}
	for m := range r.evidence.Merged.Members() {
		previous[m.Name] = m.ValidSettings()
		if slices.ContainsFunc(r.nodes, func(n fsm.RestoreNode) bool { return n.ID == m.ID }) {
			next[m.Name] = previous[m.Name]
		}
	}
	maps.Copy(next, reported)
	for _, effect := range safety.CompareSettings(previous, next) {
		if effect.Bad {
			lines = append(lines, review.Line{Label: "WARNING", Text: effect.Text, Warning: true, Unverified: true})
		}
	}
	return lines
}
